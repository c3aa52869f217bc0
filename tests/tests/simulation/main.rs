//! Every test that runs simulated worlds. They share one program, because each program would link the whole simulation again.

#[cfg(feature = "canary")]
mod canaries;
mod clusters;
mod determinism;
#[cfg(feature = "canary")]
mod lock_canaries;
mod mutex;
mod replicated;
mod scenarios;

/// The number in an environment variable.
fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("the variable holds a number"))
}
