//! The data of replies that is sent from the buffer it was read into. Its headers lie in the output window.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::core::window::Window;

/// Bodies in one system call: a full output of 4 KiB reads.
const BODIES_PER_SEND_MAX: usize = 64;

/// Unsent bodies, in order.
#[derive(Default)]
pub(super) struct Bodies {
    /// Each with the number of the window's bytes between it and the body before.
    queue: VecDeque<(usize, Bytes)>,
    /// The sum of those numbers.
    window_bytes: usize,
    len: usize,
}

impl Bodies {
    /// Unsent bytes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// `body` follows what is in `window` now.
    pub(super) fn push(&mut self, window: &Window, body: Bytes) {
        self.len += body.len();
        self.queue.push_back((window.len() - self.window_bytes, body));
        self.window_bytes = window.len();
    }

    /// The next bytes to send.
    pub(super) fn slices<'a>(&'a self, window: &'a Window) -> Vec<IoSlice<'a>> {
        let (mut slices, mut rest) = (Vec::with_capacity(2 * self.queue.len() + 1), window.filled());
        for (before, body) in self.queue.iter().take(BODIES_PER_SEND_MAX) {
            let headers = rest.split_off(..*before).expect("they are in the window");
            slices.extend([IoSlice::new(headers), IoSlice::new(body)]);
        }
        if self.queue.len() <= BODIES_PER_SEND_MAX {
            slices.push(IoSlice::new(rest));
        }
        slices
    }

    /// So many bytes of [`Self::slices`] were sent.
    pub(super) fn consume(&mut self, window: &mut Window, mut count: usize) {
        while let Some((before, body)) = self.queue.front_mut() {
            let of_window = count.min(*before);
            let of_body = (count - of_window).min(body.len());
            window.consume(of_window);
            body.advance(of_body);
            (*before, self.window_bytes) = (*before - of_window, self.window_bytes - of_window);
            (count, self.len) = (count - of_window - of_body, self.len - of_body);
            if !body.is_empty() {
                return;
            }
            self.queue.pop_front();
        }
        window.consume(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_and_bodies_keep_their_order_however_little_is_sent_at_once() {
        for step in [1, 2, 7, usize::MAX] {
            let (mut window, mut bodies, mut expected) = (Window::new(4096), Bodies::default(), Vec::new());
            for nth in 0..100 {
                window.put(&[nth; 2]);
                bodies.push(&window, vec![!nth; 3].into());
                window.put(&[7]);
                expected.extend([nth, nth, !nth, !nth, !nth, 7]);
            }
            let mut sent = Vec::new();
            while window.len() + bodies.len() > 0 {
                let next: Vec<u8> =
                    bodies.slices(&window).iter().flat_map(|slice| slice.to_vec()).take(step).collect();
                bodies.consume(&mut window, next.len());
                sent.extend(next);
            }
            assert_eq!(sent, expected);
        }
    }
}
