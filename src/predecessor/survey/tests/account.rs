//! Tests the class into which each sampled row is put.

use super::{Extent, SENT, Shop};
use crate::predecessor::Account;

fn account(shop: Shop) -> String {
    Account::of(&shop.survey().comparison).to_string()
}

#[test]
fn each_row_is_in_one_class() {
    let shop = Shop::new().stamped().published();
    assert_eq!(
        account(shop.without_records(|n| n < 5 || n == 30)),
        "read 60 rows: 44 delivered with a record, 1 delivered without one, 5 no longer comparable, 10 pending"
    );
}

#[test]
fn hidden_records_prove_no_absence() {
    let mut shop = Shop::new().stamped().published();
    shop.extent = Extent::Hidden;
    assert_eq!(
        account(shop.without_records(|n| n >= 40)),
        "read 60 rows: 40 delivered with a record, 10 no longer comparable, 10 pending"
    );
}

#[test]
fn a_row_that_a_deleting_poller_has_left_behind_is_not_delivered() {
    let mut shop = Shop::new().published().without_records(|n| n == 30);
    for (n, row) in shop.rows.iter_mut().enumerate() {
        row.is_deleted = n < SENT && n != 30;
    }
    assert_eq!(
        account(shop),
        "read 60 rows: 49 delivered with a record, 11 pending"
    );
}
