//! Tests a witness record with all fields, including those that only a failover or a handover adds.

use outbox_tailer::internal::WitnessRecord;

#[test]
fn a_record_of_the_release_is_read_and_written_unchanged() {
    let written = r#"{"slot":"outbox_tailer","system_identifier":"7654321098765432109","timeline":3,"history":[[1,"0/16B3748"],[2,"1/A0"]],"position":"1/16B3800","epoch":12,"instance":"a:1/9f","moved_to":"7654321098765432110"}"#;
    let record: WitnessRecord = serde_json::from_str(written).unwrap();
    assert_eq!(record.history.len(), 2);
    assert_eq!(serde_json::to_string(&record).unwrap(), written);
}
