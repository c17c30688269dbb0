//! Retries and renewals of certificates stay within the limits of a CA.

use stack_model::{Content, Milliseconds, Timestamp};
use stack_planner::ingress::certificates::{CertificateRecord, Issued, Order};

const HOUR: u64 = 3_600_000;

#[test]
fn a_name_that_always_fails_stays_within_the_limits_of_the_ca() {
    let (mut record, mut times) = (CertificateRecord::default(), vec![Timestamp(0)]);
    for _ in 0..500 {
        record.fail("no".to_owned(), true, None, times[times.len() - 1]);
        times.push(record.failure.as_ref().unwrap().next_attempt);
    }
    assert!(times.windows(5).all(|five| five[4].since(five[0]).0 > HOUR), "fewer than five in any hour");
    assert_eq!(times[500].since(times[499]).0, 24 * HOUR);
}

#[test]
fn an_outage_keeps_the_order_and_the_ca_can_demand_a_longer_delay() {
    let order = Order { url: "u".to_owned(), key: Content(Vec::new()), challenge: None, alpn_certificate: None };
    let mut record = CertificateRecord { order: Some(order), ..CertificateRecord::default() };
    record.fail("down".to_owned(), false, None, Timestamp(0));
    assert_eq!((record.order.is_some(), record.failure.as_ref().unwrap().next_attempt), (true, Timestamp(5_000)));
    record.fail("limit".to_owned(), true, Some(Milliseconds(30 * HOUR)), Timestamp(0));
    assert_eq!((record.order.is_some(), record.failure.unwrap().next_attempt), (false, Timestamp(30 * HOUR)));
}

#[test]
fn renewal_follows_the_lifetime() {
    for (hours, renewal) in [(90 * 24, 60 * 24), (45 * 24, 30 * 24), (159, 106)] {
        let issued = Issued::new(Content(Vec::new()), (Timestamp(0), Timestamp(hours * HOUR)), None);
        assert_eq!(issued.renew_at, Timestamp(renewal * HOUR));
    }
}
