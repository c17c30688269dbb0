//! Pure. Certificates of the ingress that expire soon, or cannot be obtained.

use std::collections::BTreeMap;

use stack_certificates::x509;
use stack_model::alert::AlertKind;
use stack_model::{Milliseconds, Timestamp};
use stack_planner::ingress::certificates::Issuer;
use stack_planner::{State, ingress};

use super::{DAY, Finding};

/// For short lifetimes the margin is a sixth of them: renewals begin at a third.
const MAX_MARGIN: Milliseconds = Milliseconds(14 * DAY.0);

pub(super) fn find(state: &State, now: Timestamp) -> Vec<Finding> {
    let routes = state.ingress.routes().filter(|(.., route)| route.tls.is_terminated());
    let hosts: BTreeMap<_, _> = routes.map(|(key, routed, route)| (&route.host, (key, routed, route))).collect();
    let findings = hosts.into_iter().filter_map(|(host, (key, routed, route))| {
        let issuer = Issuer::of(&route.tls);
        let record = issuer.and_then(|issuer| state.ingress.records(issuer).get(host));
        let validity = match issuer {
            Some(_) => record.and_then(|record| record.issued.as_ref()).map(|one| (one.not_before, one.not_after)),
            None => ingress::certificate(state, routed, route).and_then(|pem| x509::validity(&pem).ok()),
        };
        let failure = record.and_then(|record| record.failure.as_ref());
        let (what, is_critical) = match validity {
            None if failure.is_some() => ("cannot be obtained".to_owned(), true),
            Some((_, end)) if end <= now => ("has expired".to_owned(), true),
            Some((start, end)) if end.since(now) < Milliseconds(end.since(start).0 / 6).min(MAX_MARGIN) => {
                (format!("expires in {}", days(end.since(now))), false)
            }
            None | Some(_) => return None,
        };
        let hint = match issuer {
            Some(_) => format!("remove the cause, then run `stack ingress renew {host}`"),
            None => "replace the secrets of its route".to_owned(),
        };
        let summary = format!("the certificate of {host} {what}");
        let finding = Finding::new(format!("certificate:{host}"), AlertKind::CertificateExpiring, host, summary, hint);
        let details = failure.map(|failure| format!("the last order failed: {}", failure.reason));
        Some(finding.of_stack(Some(&key.stack)).critical_if(is_critical).details(details))
    });
    findings.collect()
}

fn days(span: Milliseconds) -> String {
    if span.0 >= 2 * DAY.0 { format!("{} days", span.0 / DAY.0) } else { span.to_string() }
}
