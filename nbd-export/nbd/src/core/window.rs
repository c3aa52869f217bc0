//! A byte buffer of bounded size that is filled at one end and consumed at the other. Its memory is initialised once, so that a read
//! can be aimed at its free part again and again without clearing it. A window takes memory only when it is first used, and
//! doubles as needed. Allocating the whole capacity would be free only until the allocator reuses memory, which it must clear.
//!
//! Invariant: `start <= end <= bytes.len()`; an empty window starts at 0, so that the same few pages stay in the cache.

/// What a window has at first, bytes: a hundred requests without data.
const FIRST_BYTES: usize = 4096;

/// The buffer. See the module.
#[derive(Debug)]
pub struct Window {
    bytes: Vec<u8>,
    capacity: usize,
    start: usize,
    end: usize,
    /// The last commit reached the end of `bytes`.
    was_filled: bool,
}

impl Window {
    /// An empty window that can hold `capacity` bytes.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { bytes: Vec::new(), capacity, start: 0, end: 0, was_filled: false }
    }

    /// What is in it.
    #[must_use]
    pub fn filled(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Bytes in it.
    #[must_use]
    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Nothing in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Bytes that can be put in, after moving what is there.
    #[must_use]
    pub fn room(&self) -> usize {
        self.capacity - self.len()
    }

    /// Drops `count` bytes at the front. More than there are is a bug.
    pub fn consume(&mut self, count: usize) {
        assert!(count <= self.len(), "consumed beyond the end");
        self.start += count;
        if self.is_empty() {
            self.start = 0;
            self.end = 0;
        }
    }

    /// The free part, at least `wanted` bytes of it (moves what is there if need be). No such room is a bug.
    pub fn free(&mut self, wanted: usize) -> &mut [u8] {
        if self.bytes.len() - self.end < wanted {
            assert!(wanted <= self.room(), "no room for {wanted} bytes");
            let len = self.len();
            if len + wanted <= self.bytes.len() {
                self.bytes.copy_within(self.start..self.end, 0);
            } else {
                let size = (len + wanted).next_multiple_of(FIRST_BYTES).max(2 * self.bytes.len());
                let mut bytes = vec![0; size.min(self.capacity)];
                bytes[..len].copy_from_slice(self.filled());
                self.bytes = bytes;
            }
            (self.start, self.end) = (0, len);
        }
        &mut self.bytes[self.end..]
    }

    /// The free part for what a client may send. It is larger after an arrival that filled the window, and has `wanted` bytes once
    /// the window has its full size.
    pub fn free_for_arrival(&mut self, wanted: usize) -> &mut [u8] {
        let wanted = match std::mem::take(&mut self.was_filled) {
            _ if self.bytes.len() == self.capacity => wanted,
            true => self.bytes.len() - self.len() + 1,
            false => 1,
        };
        self.free(wanted)
    }

    /// The first `count` bytes of the free part now belong to the content.
    pub fn commit(&mut self, count: usize) {
        assert!(count <= self.bytes.len() - self.end, "committed beyond the capacity");
        self.end += count;
        self.was_filled = self.end == self.bytes.len();
    }

    /// Appends `data`. No room for it is a bug.
    pub fn put(&mut self, data: &[u8]) {
        self.free(data.len())[..data.len()].copy_from_slice(data);
        self.commit(data.len());
    }

    /// Takes back the last `count` bytes that were put in.
    pub fn retract(&mut self, count: usize) {
        assert!(count <= self.len(), "retracted before the start");
        self.end -= count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_says_little_takes_little() {
        let mut window = Window::new(1 << 20);
        for _ in 0..1000 {
            assert!(window.free_for_arrival(1 << 16).len() <= FIRST_BYTES);
            window.put(b"a request without data");
            window.consume(22);
        }
        let all = window.free_for_arrival(1 << 16).len();
        window.commit(all);
        window.free_for_arrival(1 << 16)[0] = 7;
        assert_eq!((window.bytes.len(), window.len(), window.room()), (2 * all, all, (1 << 20) - all));
        assert!(window.filled().starts_with(b"a request"));
    }

    #[test]
    fn a_window_grows_with_its_use_up_to_its_capacity() {
        let mut window = Window::new(1 << 20);
        window.free(70_000);
        assert_eq!(window.bytes.len(), 72 << 10);
        let arrivals = [(); 5].map(|()| {
            let all = window.free_for_arrival(1 << 16).len();
            window.commit(all);
            window.consume(all);
            all >> 10
        });
        assert_eq!(arrivals, [72, 144, 288, 576, 1024]);
    }

    #[test]
    fn content_survives_being_moved() {
        let mut window = Window::new(8);
        window.put(b"abcdef");
        window.consume(4);
        window.put(b"ghij");
        assert_eq!(window.filled(), b"efghij");
        assert_eq!(window.room(), 2);
        window.retract(2);
        window.consume(4);
        assert_eq!(window.free(8).len(), 8, "an empty window starts over");
    }
}
