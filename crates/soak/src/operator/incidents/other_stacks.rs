//! Incidents with a stack of their own, which they remove at the end.

use super::{End, OnCall};
use crate::case::incidents::Client;

impl OnCall<'_> {
    /// Docker makes the first release, so `stack deploy` takes over its network and its secret.
    pub(super) fn alternate_clients(&mut self, clients: &[Client]) -> Result<(), End> {
        for (version, client) in [Client::DockerStack].iter().chain(clients).enumerate() {
            let name = match client {
                Client::Stack => "stack",
                Client::DockerStack => "docker-stack",
                Client::DockerService => "docker-service",
            };
            self.check("4-release", &format!("release_with {name} {version}"))?;
            self.eventually("3-deploy", &format!("mixed_answers {version}"))?;
        }
        for _ in 0..2 {
            self.check("5-rollback", &format!("stack rollback mixed && mixed_answers {}", clients.len() - 1))?;
        }
        self.must("remove_mixed")
    }

    pub(super) fn roll_back_job(&mut self, work: &[bool]) -> Result<(), End> {
        self.causes.extend(["job:cron/", "service:cron/"]);
        let work: Vec<bool> = [true].iter().chain(work).copied().collect();
        for (version, works) in work.iter().enumerate() {
            self.must(&format!("release_job {version} {}", u8::from(!works)))?;
            self.check("3-job", &format!("{}stack job run cron/report", if *works { "" } else { "! " }))?;
        }
        let expected = work.iter().take(work.len() - 1).rposition(|works| *works).unwrap_or_default();
        for _ in 0..2 {
            self.check("5-job", &format!("stack rollback cron && job_answers {expected}"))?;
        }
        self.must("stack rm cron")
    }
}
