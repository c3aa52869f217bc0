//! Background jobs that an agent starts as processes of their own.

pub mod scrubber;
