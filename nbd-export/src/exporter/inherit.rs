//! How one attachment passes to the exporter's successor. It is found by identity, because names may have changed.
//!
//! - A snapshot is simply attached by both for a moment.
//! - A volume with one writer is released and attached again. A [`Loan`] keeps everyone else out in between.
//! - A writable view is hidden from everyone else anyway. The successor inherits the session that owns it.
//! - `+shared` and `+multi` volumes are open to other nodes at any time, and need no reservation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context;
use csnap_client::{Loan, SessionTicket};
use csnap_nbd::export::OpenError;
use csnap_proto::{Name, Target};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::lookup::{Identity, Mode, not_done};
use super::scratch::{HandedView, View};
use super::stats::ExportId;
use super::volume::VolumeExport;
use super::volumes::Volumes;

/// An attachment, as the successor is told of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Handed {
    identity: Identity,
    /// Its name when it was last opened.
    pub(super) target: Target,
    mode: Mode,
    loan: Option<SessionTicket>,
    view: Option<HandedView>,
    /// The names that its clients opened. The released message has no room for them, so a successor asks separately.
    #[serde(skip)]
    names: BTreeSet<Name>,
}

impl Handed {
    pub(super) fn with_names(self, opened: &BTreeMap<ExportId, BTreeSet<Name>>) -> Self {
        let names = opened.get(&(self.identity.volume, self.identity.snapshot)).cloned();
        Self { names: names.unwrap_or_else(|| [self.target.volume.clone()].into()), ..self }
    }

    pub(super) fn is_snapshot(&self) -> bool {
        self.identity.snapshot.is_some()
    }
}

/// Dropping it ends the loan, and leaves the attachment as it was.
pub(super) struct Reservation {
    pub(super) handed: Handed,
    keep_loan: oneshot::Sender<()>,
    view: Option<Arc<View>>,
}

impl Reservation {
    /// This process stops using the sessions, without ending them.
    pub(super) fn hand_over(self) -> Handed {
        let _ = self.keep_loan.send(());
        self.view.inspect(|view| view.disown());
        self.handed
    }
}

impl Volumes {
    pub(super) async fn reserve(&self, export: &VolumeExport) -> anyhow::Result<Reservation> {
        let (identity, target, mode, view) =
            (Identity::from(export.geometry()), export.target(), export.mode(), export.view());
        let (keep_loan, is_kept) = oneshot::channel();
        let mut loan = None;
        if mode == Mode::Own && identity.snapshot.is_none() && view.is_none() {
            let volume = export
                .sole_writer()
                .with_context(|| format!("{target} is being rolled back; try again afterwards"))?;
            let (config, (opened, ticket)) = (self.client.clone(), oneshot::channel());
            // On a task of its own: if the caller gives up while the server is away, the loan must still be ended.
            tokio::spawn(async move {
                let loan = Loan::open(&config, &volume).await;
                drop(volume);
                let loan = match loan {
                    Ok(loan) => loan,
                    Err(error) => return drop(opened.send(Err(error))),
                };
                if opened.send(Ok(loan.ticket())).is_err() || is_kept.await.is_err() {
                    loan.end().await;
                }
            });
            loan = Some(ticket.await?.with_context(|| format!("cannot reserve {target}"))?);
        }
        let handed = Handed {
            identity,
            target,
            mode,
            loan,
            names: self.names_of(identity),
            view: view.as_ref().and_then(|view| view.handed()),
        };
        Ok(Reservation { handed, keep_loan, view })
    }

    /// Attaches what was handed over, for so many connections. `inheriting` is dropped as soon as its sessions belong to this process.
    pub(super) async fn inherit(
        &self,
        handed: &Handed,
        connections: usize,
        inheriting: impl Sized,
    ) -> Result<Arc<VolumeExport>, OpenError> {
        let loan = match handed.loan {
            Some(ticket) => Some(Loan::inherit(&self.client, ticket).await.map_err(not_done)?),
            None => None,
        };
        let view = match &handed.view {
            Some(view) => Some(self.scratches.inherit(view, &self.client).await.map_err(not_done)?),
            None => None,
        };
        drop(inheriting);
        let mut loan = EndsLoan(loan);
        let target = self.name_of(handed.identity, &handed.target).await?;
        let connections = u32::try_from(connections).unwrap_or(u32::MAX);
        let attached =
            self.attach_as(handed.identity, (&target, handed.mode), view, &mut loan.0, connections).await?;
        self.set_names(handed.identity, &handed.names);
        attached.ok_or_else(|| OpenError::NotFound(format!("{target} was replaced meanwhile")))
    }
}

/// Ends a loan that a failure has left over.
struct EndsLoan(Option<Loan>);

impl Drop for EndsLoan {
    fn drop(&mut self) {
        self.0.take().map(|loan| tokio::spawn(loan.end()));
    }
}
