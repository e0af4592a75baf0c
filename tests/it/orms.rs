//! Runs the examples for Django, SQLAlchemy and Hibernate, and each recipe of `docs/orms.md` as it is written,
//! while the application writes.

mod shop;

use self::shop::Orm::{self, Django, Hibernate, Sqlalchemy};
use self::shop::{Shop, no_hibernate, no_python_orms};
use crate::support::blocks::{PagePart, parts};
use crate::support::findings::assert_findings;
use crate::support::servers::ROOT;
use crate::support::worker::Worker;

const PYTHON_ORMS: [Orm; 2] = [Django, Sqlalchemy];

/// The blocks of one section of the page.
#[derive(Default)]
struct Recipe {
    /// That for Django comes first.
    migrations: Vec<String>,
    settings: String,
    commands: Vec<String>,
}

impl Recipe {
    fn read(heading: &str) -> Self {
        let page = std::fs::read_to_string(format!("{ROOT}/docs/orms.md")).unwrap();
        let mut parts = parts(&page).into_iter();
        (parts.find(|it| matches!(it, PagePart::Heading(it) if it == heading))).expect(heading);
        let mut recipe = Recipe::default();
        for part in parts {
            match part {
                PagePart::Python(code) => recipe.migrations.push(code),
                PagePart::Toml(_, section) => recipe.settings = section,
                PagePart::NotRun(lines) => recipe.commands = lines,
                _ => break,
            }
        }
        recipe
    }

    fn migration(&self, orm: Orm) -> &str {
        &self.migrations[usize::from(orm != Django)]
    }

    fn migrate(&self, shop: &mut Shop) {
        shop.add_migration("0003_recipe", self.migration(shop.orm));
        shop.migrate().unwrap();
    }

    fn run_commands(&self, shop: &Shop) {
        for command in &self.commands {
            shop.env.run_ok(&Vec::from_iter(command.split(' ').skip(1)));
        }
    }
}

/// Migrates an example, and starts its worker and its application.
fn running(orm: Orm) -> (Shop, Worker) {
    let mut shop = Shop::new(orm);
    shop.migrate().unwrap();
    let created = shop.env.run_ok(&["init", "--wait", "100"]).stdout;
    assert!(created.contains("kept publication"), "{created}");
    let worker = shop.env.start_streaming();
    shop.start_writer();
    (shop, worker)
}

fn restart(shop: &Shop, worker: &mut Worker) {
    worker.stop();
    *worker = shop.env.start_streaming();
}

/// Adds a nullable column. `django` is the field, and `alembic` the column's type and options.
fn add_column(shop: &mut Shop, name: &str, django: &str, alembic: &str) {
    let code = match shop.orm {
        Django => format!(
            "from django.contrib.postgres.functions import RandomUUID\nfrom django.db import migrations, models
class Migration(migrations.Migration):
    dependencies = [('shop', '0001_initial')]
    operations = [migrations.AddField('outboxevent', '{name}', models.{django})]"
        ),
        _ => format!("def upgrade() -> None: op.add_column('outbox_event', sa.Column('{name}', {alembic}))"),
    };
    shop.add_migration(&format!("0002_{name}"), &code);
    shop.migrate().unwrap();
}

fn finish(mut shop: Shop, mut worker: Worker) {
    shop.assert_ledger();
    assert_findings(&shop.env, &["--schema-only"], &[]);
    worker.stop();
}

/// Two processes write, and a recovery must order the events that they have committed without a slot.
fn check_example(orm: Orm, migration: &str) {
    let (mut shop, mut worker) = running(orm);
    shop.start_writer();
    worker.stop();
    shop.env.wait_slot_released();
    shop.env.drop_slot();
    shop.wait_for_writes();
    shop.env.run_ok(&["recover", "--wait", "100"]);
    let worker = shop.env.start_streaming();
    if orm != Hibernate {
        shop.assert_models_match();
    }
    let names = ["--slot", "another", "--publication", "another"];
    let init = ["init", "--dry-run", "--from-now", "--accept-differences"];
    let plan = shop.env.run_ok(&[&names[..], &init].concat()).stdout;
    let (_, statements) = plan.split_once("\nLOCK TABLE").unwrap();
    let (statements, _) = statements.split_once("COMMIT;").unwrap();
    let statements = statements.replace("another", "outbox_tailer");
    assert!(shop.read(migration).contains(&statements), "{statements}");
    finish(shop, worker);
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_django_example_works() {
    check_example(Django, "shop/migrations/0001_initial.py");
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_sqlalchemy_example_works() {
    check_example(Sqlalchemy, "migrations/versions/0001_outbox.py");
}

#[apply(test)]
#[before_release]
#[unless(no_hibernate)]
fn the_hibernate_example_works() {
    check_example(Hibernate, "src/main/resources/db/migration/V1__outbox.sql");
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn a_column_and_its_header_are_added() {
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        worker.stop();
        shop.wait_for_writes();
        add_column(&mut shop, "tenant", "TextField(null=True)", "sa.Text");
        let header = r#"headers = [{ name = "tenant", column = "tenant" }, "#;
        shop.env.settings.outbox = shop.env.settings.outbox.replace("headers = [", header);
        shop.configure(&Recipe::read("Adding a column").settings);
        let worker = shop.env.start_streaming();
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn a_column_is_renamed() {
    let recipe = Recipe::read("Renaming a column");
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        shop.configure(&recipe.settings);
        restart(&shop, &mut worker);
        recipe.migrate(&mut shop);
        shop.stop_writers();
        shop.edit_models("event_type", "kind");
        shop.assert_models_match();
        shop.start_writer();
        assert!(worker.halts().is_empty());
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_table_is_renamed() {
    let recipe = Recipe::read("Renaming the table");
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        recipe.migrate(&mut shop);
        worker.wait_for_refusal("publication");
        let screen = shop.env.run(&["status"]).stdout;
        let is_right = screen.contains("put its new name") && !screen.contains("REPLICA IDENTITY");
        assert!(is_right, "{screen}");
        shop.wait_for_writes();
        shop.configure(&recipe.settings);
        restart(&shop, &mut worker);
        shop.edit_models("\"outbox_event\"", "\"order_event\"");
        shop.assert_models_match();
        shop.start_writer();
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_primary_key_is_replaced() {
    let recipe = Recipe::read("A new primary key");
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        shop.configure(&recipe.settings);
        restart(&shop, &mut worker);
        let alembic = "sa.Uuid, server_default=sa.text('gen_random_uuid()')";
        add_column(
            &mut shop,
            "uuid",
            "UUIDField(null=True, db_default=RandomUUID())",
            alembic,
        );
        let full = "replica_identity(\"FULL\")";
        let without = recipe
            .migration(orm)
            .replace(full, "replica_identity(\"DEFAULT\")");
        shop.add_migration("0003_recipe", &without);
        let error = shop.migrate().unwrap_err();
        assert!(
            error.contains("does not have a replica identity"),
            "{error}"
        );
        let file = match orm {
            Django => "shop/migrations/0003_recipe.py",
            _ => "migrations/versions/0003_recipe.py",
        };
        shop.edit(file, &without, recipe.migration(orm));
        shop.migrate().unwrap();
        shop.stop_writers();
        if orm == Django {
            let import = "from django.db import";
            shop.edit_models(
                import,
                &format!("from django.contrib.postgres.functions import RandomUUID\n{import}"),
            );
            let key = "    uuid = models.UUIDField(db_default=RandomUUID(), primary_key=True)\n    order_id =";
            shop.edit_models("    order_id = models", &format!("{key} models"));
        } else {
            shop.edit_models("from datetime", "from uuid import UUID\nfrom datetime");
            shop.edit_models(
                "id: Mapped[int] = mapped_column(BigInteger, primary_key=True)\n    #",
                "uuid: Mapped[UUID] = mapped_column(primary_key=True, server_default=func.gen_random_uuid())\n    #",
            );
        }
        shop.assert_models_match();
        shop.start_writer();
        assert!(worker.halts().is_empty());
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_table_is_partitioned() {
    let recipe = Recipe::read("Partitioning");
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        recipe.migrate(&mut shop);
        worker.wait_for_refusal("publication");
        shop.wait_for_writes();
        recipe.run_commands(&shop);
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn old_payloads_are_blanked() {
    let recipe = Recipe::read("Blanking payloads");
    for orm in PYTHON_ORMS {
        let (mut shop, mut worker) = running(orm);
        shop.env
            .sql("UPDATE outbox_event SET created_at = now() - interval '40 days' WHERE id <= 5");
        shop.wait_confirmed();
        recipe.migrate(&mut shop);
        shop.assert_ledger();
        shop.wait_confirmed();
        let verified = shop.env.run(&["verify", "--json"]);
        let events = verified.json()["events"].as_array().unwrap().clone();
        let reasons = Vec::from_iter(events.iter().map(|event| &event["reason"]));
        assert_eq!(reasons, ["blanked"; 5], "{verified:#?}");
        assert_eq!(verified.code, Some(6));
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn the_column_of_the_cutover_trigger_is_dropped() {
    let recipe = Recipe::read("A column that the cutover trigger uses");
    for orm in PYTHON_ORMS {
        let mut shop = Shop::new(orm);
        add_column(
            &mut shop,
            "published_at",
            "DateTimeField(null=True)",
            "sa.DateTime(timezone=True)",
        );
        shop.env.run_ok(&["cutover", "--wait", "100"]);
        let mut worker = shop.env.start_streaming();
        shop.start_writer();
        shop.add_migration("0003_recipe", recipe.migration(orm));
        let error = shop.migrate().unwrap_err();
        assert!(error.contains("~outbox_tailer"), "{error}");
        shop.wait_confirmed();
        worker.stop();
        shop.env.wait_slot_released();
        recipe.run_commands(&shop);
        let worker = shop.env.start_streaming();
        shop.migrate().unwrap();
        shop.assert_models_match();
        finish(shop, worker);
    }
}

#[apply(test)]
#[before_release]
#[unless(no_python_orms)]
fn only_the_filter_keeps_autogenerate_from_dropping_the_workers_tables() {
    let shop = Shop::new(Sqlalchemy);
    shop.migrate().unwrap();
    shop.env.run_ok(&["init", "--wait", "100"]);
    let filter = &Recipe::read("Alembic's autogenerate").migrations[0];
    assert!(shop.read("migrations/env.py").contains(filter));
    let generate = |name: &str| {
        let output = shop.tool(&["revision", "--autogenerate", "--rev-id", name, "-m", "next"]);
        assert!(output.status.success(), "{output:#?}");
        shop.read(&format!("migrations/versions/{name}_next.py"))
    };
    assert!(!generate("0002").contains("drop_table"));
    shop.migrate().unwrap();
    shop.edit("migrations/env.py", ", include_name=include_name", "");
    assert!(generate("0003").contains("drop_table('position', schema='outbox_tailer')"));
}
