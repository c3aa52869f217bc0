//! What to do about a problem. A cure ends with at most one command, which runs as printed.
//!
//! A command that gives something up is a *last resort*. It follows the milder advice in the text, and is never the command to copy.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cure {
    advice: String,
    command: Option<Command>,
    #[serde(default)]
    is_last_resort: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Command {
    /// The arguments of `csnap`, without the options that choose the cluster and the pool.
    Csnap(String),
    Other(String),
}

impl Cure {
    /// `advice` leads up to the command, as in "start it, or run".
    pub fn csnap(advice: impl Into<String>, arguments: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: Some(Command::Csnap(arguments.into())), is_last_resort: false }
    }

    /// As [`Self::csnap`], for a command that gives up a replica, a host or data.
    pub fn last_resort(advice: impl Into<String>, arguments: impl Into<String>) -> Self {
        Self { is_last_resort: true, ..Self::csnap(advice, arguments) }
    }

    /// The same for another program.
    pub fn program(advice: impl Into<String>, line: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: Some(Command::Other(line.into())), is_last_resort: false }
    }

    /// A cure that a server has sent. The protocol has only its text.
    pub fn of_server(text: &str) -> Self {
        text.rsplit_once(" csnap ")
            .map_or_else(|| text.into(), |(advice, arguments)| Self::csnap(advice, arguments))
    }

    pub fn has_command_of(&self, other: &Self) -> bool {
        self.command.is_some() && self.command == other.command
    }

    /// The whole text, and the command alone. `csnap` is how a command for this pool begins.
    pub fn render(&self, csnap: &str) -> (String, Option<String>) {
        let command = self.command.as_ref().map(|command| match command {
            Command::Csnap(arguments) => format!("{csnap} {arguments}"),
            Command::Other(line) => line.clone(),
        });
        (
            command.as_ref().map_or_else(|| self.advice.clone(), |line| format!("{} {line}", self.advice)),
            command.filter(|_| !self.is_last_resort),
        )
    }
}

impl From<String> for Cure {
    fn from(advice: String) -> Self {
        Self { advice, command: None, is_last_resort: false }
    }
}

impl From<&str> for Cure {
    fn from(advice: &str) -> Self {
        advice.to_owned().into()
    }
}
