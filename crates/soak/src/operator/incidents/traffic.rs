//! Events under traffic. A failure explains failed requests through all hosts until it is healed, and then only through its own.

use super::{End, OnCall};
use crate::case::traffic::{Certificate, Event, Failure};

impl OnCall<'_> {
    pub(super) fn under_traffic(&mut self, event: Event) -> Result<(), End> {
        match event {
            Event::Release(replicas) => self.check("4-release", &format!("release_sites {replicas}"))?,
            Event::WrongPort | Event::WrongProtocol => {
                let port = if event == Event::WrongPort { "81" } else { "'80, protocol: h2c'" };
                self.must(&format!("release_sites 2 {port} --detach && sleep 10"))?;
                self.check("4-release", "stack rollout abort shop")?;
            }
            Event::Swap => {
                self.check("4-release", "release_roles a b")?;
                self.check("4-release", "guarding one.roles.test release_roles b a")?;
                self.check("4-release", "guarding one.roles.test stack rollback roles")?;
            }
            Event::MoveSite => self.check("4-release", "move_site")?,
            Event::PortMode => {
                self.check("4-release", "release_port ingress 'replicas: 2' && sleep 1")?;
                self.check("4-release", "watching any 8003 release_port host 'mode: global'")?;
                self.check("4-release", "watching any 8003 stack rollback port")?;
            }
            Event::DeadPort => {
                self.check("4-release", "release_listener 80 && sleep 1")?;
                self.must("release_listener 81 --detach && watching any 8004 sleep 15")?;
                self.check("4-release", "watching any 8004 stack rollout abort listener")?;
            }
            Event::MoveLogin => {
                self.check("4-release", "guarding gate.test release_login login")?;
                self.check("4-release", "guarding gate.test release_login sso")?;
                self.check("4-release", "guarding gate.test stack rollback gate")?;
            }
            Event::Certificates(sources) => {
                self.check("4-release", "release_secure internal && sleep 1")?;
                for source in sources {
                    let release = match source {
                        Certificate::Internal => "release_secure internal",
                        Certificate::Own => "release_secure own",
                        Certificate::Acme => "with_ca release_secure acme",
                    };
                    self.check("4-release", &format!("watching secure.test 443 {release}"))?;
                }
                self.check("4-release", "watching secure.test 443 stack rollback secure")?;
            }
            Event::Restore => self.restore_protected_site()?,
            Event::Churn(times) => {
                (0..times).try_for_each(|_| self.check("4-release", "stack restart shop/private"))?
            }
            Event::Drain(number) if self.failed.is_some_and(|(failed, _)| failed == number) => {}
            Event::Drain(number) => {
                self.must(&format!("stack node drain node{number}"))?;
                self.eventually("11-health", &format!("has_health node{number} 503"))?;
                self.eventually("4-drain", &format!("has_left node{number}"))?;
                self.must(&format!("stack node activate node{number}"))?;
            }
            Event::Fail(number, failure) => {
                self.recover()?;
                self.fail(number, failure)?;
            }
            Event::Recover => self.recover()?,
        }
        self.eventually("10-no-traffic", "traffic_flows")?;
        self.check("9-wrong-service", "no_wrong_responses")?;
        self.check("10-failed-request", "no_unexplained_failures")?;
        self.eventually("11-health", "health_is_true")
    }

    fn restore_protected_site(&mut self) -> Result<(), End> {
        self.recover()?;
        self.assign("via", "node1");
        self.check("4-release", "release_vault && back_up && release_vault protected && sleep 1")?;
        self.must("excuse all && guarding vault.test lose_controllers")?;
        self.check("12-restore", "guarding vault.test restore_controllers")?;
        self.check("4-release", "guarding vault.test release_vault protected")?;
        self.check("4-release", "stack rm vault")?;
        self.eventually("4-healing", "has_healed none")?;
        self.must("sleep 3 && excuse none")
    }

    fn fail(&mut self, number: usize, failure: Failure) -> Result<(), End> {
        self.failed = Some((number, failure));
        self.assign("via", &format!("node{}", number % 3 + 1));
        let command = match failure {
            Failure::PowerCut => "kill",
            Failure::DeadDaemon => "kill --daemon",
            Failure::Partition => "partition",
        };
        self.must(&format!("excuse all && dev {command} node{number}"))?;
        self.eventually("4-healing", &format!("is node{number} down"))?;
        self.eventually("4-healing", &format!("has_healed node{number}"))?;
        self.must(&format!("sleep 3 && excuse node{number}"))
    }

    fn recover(&mut self) -> Result<(), End> {
        let Some((number, failure)) = self.failed.take() else { return Ok(()) };
        let command = match failure {
            Failure::PowerCut => "restart",
            Failure::DeadDaemon => "restart --daemon",
            Failure::Partition => "heal",
        };
        self.must(&format!("dev {command} node{number}"))?;
        self.eventually("4-healing", &format!("is node{number} ready"))?;
        self.eventually("4-healing", "has_healed none")?;
        self.must("sleep 3 && excuse none")
    }
}
