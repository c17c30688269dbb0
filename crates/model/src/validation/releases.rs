//! Pure. Validation of canaries, schedules and timed pull policies.

use super::Validator;
use super::rules::{Checked, OUT_OF_RANGE, require};
use crate::schedule::{Schedule, is_time_zone};
use crate::spec::{MountSource, PublishMode, ServiceSpec, StackSpec};
use crate::time::{Milliseconds, Timestamp};

/// Checks the cron pattern of a job.
pub fn cron(pattern: &str) -> Checked {
    let schedule = pattern.parse::<Schedule>().ok();
    let hint = "use five fields (minute, hour, day of the month, month, weekday), such as `0 3 * * *`";
    require(schedule.is_some(), "is not a cron expression", hint)?;
    let is_ever_due = schedule.and_then(|schedule| schedule.next(Timestamp(0))).is_some();
    require(is_ever_due, "is never due", "choose a day that exists in the month")
}

/// Checks the time zone of a schedule.
pub fn time_zone(name: &str) -> Checked {
    require(is_time_zone(name), "is not a time zone", "use an IANA name, such as `Europe/Berlin` or `UTC`")
}

/// Checks the interval of a timed pull policy.
pub fn refresh(interval: Milliseconds) -> Checked {
    require(interval >= Milliseconds::from_seconds(1), OUT_OF_RANGE, "the interval must be at least 1s")
}

/// Checks that a service can have canaries, each of which runs beside an old task.
pub fn canary(stack: &StackSpec, service: &ServiceSpec) -> Checked {
    let Some(count) = service.canary else { return Ok(()) };
    require(count > 0, OUT_OF_RANGE, "use at least 1, or remove the key")?;
    require(!service.mode.is_job(), "cannot be used for a job", "remove it: a job has no rolling update")?;
    require(
        service.ports.iter().all(|port| port.mode != PublishMode::Host),
        "cannot be used with a port in `mode: host`",
        "publish the port with `mode: ingress`, which a canary can share with the old tasks",
    )?;
    require(
        service.networks.values().all(|network| network.address.is_none() && network.ipv6_address.is_none()),
        "cannot be used with a static address",
        "remove the address: a canary and the old task cannot both have it",
    )?;
    let mut written = service.container.mounts.iter().filter(|mount| !mount.read_only);
    let has_one_writer = written.any(|mount| match &mount.source {
        MountSource::Volume { name: Some(key), .. } => stack.volumes.get(key).is_some_and(|volume| {
            let is_exclusive = volume.per_replica || service.mode.slots() == Some(1);
            // Stored stacks have canaries with writable shipped files. The planner does not start those.
            let is_shipped = service.container.relative_mounts.get(key).is_some_and(|mount| !mount.is_for_data());
            is_exclusive && !is_shipped && volume.driver_options.is_empty() && !volume.start_empty
        }),
        MountSource::Volume { name: None, .. } => true,
        MountSource::Bind { .. } | MountSource::Image { .. } | MountSource::Tmpfs { .. } => false,
    });
    require(
        !has_one_writer,
        "cannot be used with a volume that has a single writer",
        "remove it, or mount the volume read-only: a canary and the old task would both write to it",
    )
}

impl Validator<'_> {
    pub(super) fn releases(&mut self, stack: &StackSpec, service: &ServiceSpec) {
        self.check("x-stack-canary", service.canary.unwrap_or_default(), canary(stack, service));
        if let Some(interval) = service.refresh {
            self.check("pull_policy", interval, refresh(interval));
        }
        for name in service.depends_on.keys() {
            let is_scheduled = stack.services.get(name).is_some_and(|other| other.schedule.is_some());
            let hint = "remove the dependency: a deploy does not run a scheduled job";
            self.check("depends_on", name, require(!is_scheduled, "is a scheduled job", hint));
        }
        let Some(schedule) = &service.schedule else { return };
        self.check_each("x-stack-schedule.cron", [&schedule.cron], cron);
        self.check_each("x-stack-schedule.timezone", &schedule.timezone, time_zone);
        let is_job = require(service.mode.is_job(), "needs a job", "use `mode: replicated-job` or `mode: global-job`");
        self.check("x-stack-schedule", &schedule.cron, is_job);
        if let Some(timeout) = schedule.timeout {
            let checked = require(timeout.0 > 0, OUT_OF_RANGE, "omit `timeout` for no limit");
            self.check("x-stack-schedule.timeout", timeout, checked);
        }
    }
}
