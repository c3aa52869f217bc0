//! The health of all pools as one.

use futures_util::future::join_all;

use super::{Health, Problem, Severity};
use crate::cluster::Cluster;
use crate::internal::PoolName;
use crate::internal::installed::Installed;

/// These checks are about what all pools share.
const OF_THE_HOSTS: [&str; 5] = ["certificates", "links", "quorum", "members", "clocks"];

impl Cluster {
    /// As [`Self::health`], for all [pools](Self::pools) at once. A problem of a further pool names that pool.
    pub async fn health_of_all_pools(&self) -> Health {
        let pools = self.pools();
        let mut each = pools.iter().zip(join_all(pools.iter().map(|pool| Box::pin(pool.health()))).await);
        let (_, mut all) = each.next().expect("there is a first pool");
        for (pool, health) in each {
            all.add(pool.own_pool(), health);
        }
        if let Some(host) = Installed::running_in(self.dir()) {
            all.problems.extend(host.further_pools(false).map(|pool| Problem {
                check: "server",
                severity: Severity::Warning,
                message: format!("pool {pool}: it is still being added, or has lost all its replicas"),
                cure: "see csnap pool list".to_owned(),
                pool: Some(pool.to_string()),
            }));
        }
        all.problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        all
    }
}

impl Health {
    fn add(&mut self, pool: PoolName, Self { problems, backups, verifications, survivable_losses }: Self) {
        for problem in problems {
            let is_known = problem.check == "nodes" && self.problems.contains(&problem);
            if !is_known && !OF_THE_HOSTS.contains(&problem.check) {
                let option = if problem.cure.contains("csnap ") {
                    format!(", with{}", pool.option())
                } else {
                    String::new()
                };
                self.problems.push(Problem {
                    message: format!("pool {pool}: {}", problem.message),
                    cure: problem.cure + &option,
                    pool: Some(pool.to_string()),
                    ..problem
                });
            }
        }
        self.backups.extend(backups);
        self.verifications.extend(verifications);
        self.survivable_losses = self.survivable_losses.min(survivable_losses);
    }
}
