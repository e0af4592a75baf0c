//! Follows the path of a new service. No role gets a privilege that the pages do not give it.

use super::production::{assert_delivered, follow, page};
use super::stage::ManualEnv;
use super::{PRODUCTION, TUTORIAL, WRITE, prepare_section};
use crate::support::blocks::PagePart;
use crate::support::eventually;
use crate::support::oracle::Topic;

const AS_OWNER: &str =
    "env OUTBOX_TAILER_DATABASE_URL=postgres://shop_owner:secret@localhost:5432/shop";

/// Asserts that the worker prunes with its own role, and that the owner can run `backfill`.
fn assert_can_be_operated(stage: &mut ManualEnv, config: &toml::Table) {
    assert_delivered(stage);
    let mut impatient = config.clone();
    impatient["prune"]["retention"] = "1s".into();
    impatient["verify"]["interval"] = "1s".into();
    stage.write("outbox-tailer.toml", &impatient.to_string());
    stage.start_worker();
    stage.wait_until("EXISTS (SELECT FROM pg_stat_replication WHERE usename = 'tailer')");
    stage.sql(WRITE);
    let mut client = stage.connect();
    eventually("the rows are pruned", || {
        // Without more WAL, each watermark takes half a minute.
        let sql = "SELECT count(*), pg_logical_emit_message(true, 'noise', repeat('x', 100000)) FROM outbox_event";
        (client.query_one(sql, &[]).unwrap().get::<_, i64>(0) == 0).then_some(())
    });
    stage.stop();

    let topic = Topic::at(&stage.localize("localhost:9092"), "orders", 6);
    let pruned = topic.count();
    stage.write("outbox-tailer.toml", &config.to_string());
    stage.start_worker();
    stage.sql(WRITE);
    stage.run(&format!("{AS_OWNER} outbox-tailer backfill"));
    assert_eq!(topic.count(), pruned + 2 * 30);
    stage.stop();
}

#[apply(test)]
#[before_release]
fn the_tutorial_leads_a_new_service_to_a_pruning_worker_and_a_backfill() {
    let mut stage = ManualEnv::new();
    let config = follow(
        &mut stage,
        [TUTORIAL, PRODUCTION].into_iter().flat_map(page).collect(),
    );
    assert_can_be_operated(&mut stage, &config);
}

#[apply(test)]
#[before_release]
fn the_tutorial_continues_the_example_of_the_readme() {
    let mut stage = ManualEnv::new();
    prepare_section(&mut stage, "README.md", "outbox-tailer", &mut None);
    follow(&mut stage, page("README.md"));
    let steps = [TUTORIAL, PRODUCTION]
        .into_iter()
        .flat_map(page)
        .skip_while(|part| !matches!(part, PagePart::Heading(heading) if heading == "Install"));
    let config = follow(&mut stage, steps.collect());
    assert_can_be_operated(&mut stage, &config);
}
