//! Pure. The smaller variants of a case, for shrinking.

use super::project::{Kind, Project};
use super::{Case, Pace};

impl Case {
    /// Each differs in one respect. Those that save the most come first.
    pub fn simplifications(&self) -> Vec<Self> {
        let mut variants = Vec::new();
        let mut add = |change: &dyn Fn(&mut Self)| {
            let mut variant = self.clone();
            change(&mut variant);
            variant.project.normalize();
            if variant != *self && !variants.contains(&variant) {
                variants.push(variant);
            }
        };
        let steps = self.steps.len();
        for length in [steps, steps / 2, steps / 4, 1].into_iter().filter(|length| *length > 0) {
            for start in (0..steps).step_by(length) {
                add(&|case| drop(case.steps.drain(start..steps.min(start + length))));
            }
        }
        let Project { services, .. } = &self.project;
        for index in (0..services.len()).rev().filter(|_| services.len() > 1) {
            add(&|case| drop(case.project.services.remove(index)));
        }
        add(&|case| case.steps.iter_mut().for_each(|step| step.pace = Pace::Settle));
        add(&|case| {
            for service in &mut case.project.services {
                (service.pre_start, service.starts_first, service.canary) = (false, false, false);
            }
        });
        add(&|case| case.project.services.iter_mut().for_each(|service| service.depends_on = None));
        add(&|case| case.project.services.iter_mut().for_each(|service| service.saves_at_shutdown = false));
        add(&|case| case.project.volumes.iter_mut().for_each(|volume| volume.standby = false));
        add(&|case| case.project.volumes.iter_mut().for_each(|volume| volume.per_replica = false));
        for (index, service) in services.iter().enumerate() {
            for mount in (0..service.mounts.len()).filter(|_| service.mounts.len() > 1) {
                add(&|case| drop(case.project.services[index].mounts.remove(mount)));
            }
            add(&|case| case.project.services[index].replicas = 1);
            add(&|case| case.project.services[index].placement = None);
            add(&|case| case.project.services[index].kind = Kind::Server);
        }
        add(&|case| case.controllers = 1);
        variants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simplifying_ends_with_one_service_and_no_step() {
        for seed in 0..50 {
            let mut case = Case::generate(seed);
            while let Some(simpler) = case.simplifications().pop() {
                case = simpler;
            }
            assert_eq!((case.steps.len(), case.project.services.len()), (0, 1));
        }
    }
}
