//! Sizes on the command line and in output. Every unit is a power of 1024.

use csnap_proto::quantity;

use crate::output;

/// Parses a size in bytes, and says how a unit such as GB was read. The error is one line.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    let bytes = quantity::size(text)?;
    if quantity::has_ambiguous_unit(text) {
        output::note(format_args!("{text} is read in powers of 1024, as {}iB ({bytes} bytes)", show(bytes)));
    }
    Ok(bytes)
}

/// Warns of a volume whose last bytes no guest can use.
pub(crate) fn warn_if_unaligned(bytes: u64) {
    if !bytes.is_multiple_of(512) {
        output::note(format_args!(
            "warning: {bytes} bytes is not a multiple of 512, so guests cannot use the last {}",
            bytes % 512
        ));
    }
}

/// Shows bytes in the largest unit that loses nothing a person would miss.
pub(crate) fn show(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return bytes.to_string();
    };
    let (whole, rest) = (bytes >> shift, bytes & ((1 << shift) - 1));
    if rest == 0 { format!("{whole}{unit}") } else { format!("{whole}.{}{unit}", (rest * 10) >> shift) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_sizes_are_short() {
        for (bytes, text) in [(0, "0"), (1023, "1023"), (1 << 30, "1G"), (1536, "1.5K"), (15 << 40, "15T")] {
            assert_eq!(show(bytes), text);
        }
    }
}
