//! Pure. A case of the third kind: what happens to services and hosts while requests flow.

use serde::{Deserialize, Serialize};

use super::incidents::Incident;
use super::random::Random;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Failure {
    PowerCut,
    DeadDaemon,
    Partition,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Certificate {
    Internal,
    /// A new one in a secret.
    Own,
    Acme,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// A new version of the public services, with this many replicas.
    Release(usize),
    /// A new version whose route has a port that it does not listen on. It is aborted.
    WrongPort,
    /// The same with a protocol that it does not speak.
    WrongProtocol,
    /// A public and a private service of another stack swap their roles, and are rolled back.
    Swap,
    /// A slow service takes a name from the wildcard of another stack.
    MoveSite,
    /// Replicas in the routing mesh become a global service with a host port, and are rolled back.
    PortMode,
    /// A healthy version that does not listen for its published port. It is aborted.
    DeadPort,
    /// A login that admits nobody is renamed, takes a path from the site that it protects, and is rolled back.
    MoveLogin,
    /// A site changes the source of its certificate twice, and is rolled back.
    Certificates([Certificate; 2]),
    /// A site gets a login after a backup. Then all controllers are lost, and the cluster is restored.
    Restore,
    /// The private service gets new addresses this many times.
    Churn(usize),
    Drain(usize),
    /// The previous failure ends first.
    Fail(usize, Failure),
    Recover,
}

pub fn generate(seed: u64) -> Vec<Incident> {
    let mut random = Random(seed);
    let event = |_| match random.below(18) {
        0..=2 => Event::Release(1 + random.below(3)),
        3..=4 => Event::Churn(1 + random.below(5)),
        5 => Event::Drain(1 + random.below(4)),
        6..=8 => {
            Event::Fail(1 + random.below(4), random.pick(&[Failure::PowerCut, Failure::DeadDaemon, Failure::Partition]))
        }
        9..=10 => Event::Certificates(
            [(); 2].map(|()| random.pick(&[Certificate::Internal, Certificate::Own, Certificate::Acme])),
        ),
        11 => Event::Restore,
        _ => random.pick(&[
            Event::WrongPort,
            Event::WrongProtocol,
            Event::Swap,
            Event::MoveSite,
            Event::PortMode,
            Event::DeadPort,
            Event::MoveLogin,
            Event::Recover,
        ]),
    };
    (0..10).map(event).map(Incident::Traffic).collect()
}
