//! The health of all pools as one.

use csnap_admin::installed::{Installed, command_for};
use csnap_admin::{Cure, PoolName};
use futures_util::future::join_all;

use super::{Health, Problem, warning};
use crate::cluster::Cluster;

/// These checks are about what all pools share.
const OF_THE_HOSTS: [&str; 5] = ["certificates", "links", "quorum", "members", "clocks"];

impl Cluster {
    /// As [`Self::health`], for all [pools](Self::pools) at once. A problem of a further pool names that pool.
    pub async fn health_of_all_pools(&self) -> Health {
        let pools = self.pools();
        let each = join_all(pools.iter().map(|pool| Box::pin(pool.health()))).await;
        self.combine_health(pools.iter().map(Self::own_pool).zip(each))
    }

    /// `each` begins with the first pool.
    #[doc(hidden)]
    pub fn combine_health(&self, mut each: impl Iterator<Item = (PoolName, Health)>) -> Health {
        let (_, mut all) = each.next().expect("there is a first pool");
        for (pool, mut health) in each {
            health
                .problems
                .retain(|it| it.idle_host.as_ref().is_none_or(|host| !all.lost_hosts.contains(host)));
            all.add(pool, health);
        }
        if let Some(host) = Installed::running_in(self.dir()) {
            all.problems.extend(host.further_pools(false).map(|pool| {
                let message = format!("pool {pool}: it is still being added, or has lost all its replicas");
                let finding = warning(message, Cure::csnap("see", "pool list"));
                Problem {
                    pool: Some(pool.to_string()),
                    ..Problem::new("server", finding, &command_for(&host.host().run))
                }
            }));
        }
        all.problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        all
    }
}

impl Health {
    fn add(
        &mut self,
        pool: PoolName,
        Self { problems, backups, verifications, survivable_losses, volumes, .. }: Self,
    ) {
        for problem in problems {
            if !OF_THE_HOSTS.contains(&problem.check) {
                let message = format!("pool {pool}: {}", problem.message);
                self.problems.push(Problem { message, pool: Some(pool.to_string()), ..problem });
            }
        }
        self.volumes.extend(volumes);
        self.backups.extend(backups);
        self.verifications.extend(verifications);
        self.survivable_losses = self.survivable_losses.min(survivable_losses);
    }
}
