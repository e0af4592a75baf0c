//! Finds out who owns the outbox tables and the objects that `init` has created.
//!
//! Those objects belong to the role that ran `init`. If that was an administrator, the table's owner
//! can neither use them nor grant the worker its privileges on them.

use std::collections::BTreeSet;

use super::finding::Finding;
use super::kinds::Fault;
use super::server::Server;
use crate::config::Config;
use crate::core::Step;
use crate::core::quote::{self, Command, quoted_identifier};
use crate::core::step::Role;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::errors::{COMMAND, check_command, is_missing_privilege};
use crate::postgres::{Query, apply, from_row};
use crate::state::tables::expand_for_check;

/// Joins the outbox tables as `c`, given their schemas (`$1`) and names (`$2`). It replaces `$TABLES`.
pub(super) const TABLES: &str = "unnest($1::text[], $2::text[]) AS w(schema, name)
  JOIN pg_namespace n ON n.nspname = w.schema
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name";

const TABLE_OWNERS: &str = "SELECT DISTINCT pg_get_userbyid(c.relowner)::text, pg_has_role(c.relowner, 'USAGE') FROM $TABLES ORDER BY 1";

/// Lists each [`ForeignObject`]. `$3` is the publication. The schema comes first, because a table's new
/// owner needs CREATE on it. Indexes and sequences follow their table.
const FOREIGN_OBJECTS: &str = "
SELECT o.name, r.rolname::text AS owner, r.rolsuper AS is_superuser,
       EXISTS (SELECT FROM pg_publication WHERE pubowner = r.oid AND pubname <> $3) AS has_other_publication
FROM (
  SELECT 1, 'SCHEMA outbox_tailer', nspowner FROM pg_namespace WHERE nspname = 'outbox_tailer'
  UNION
  SELECT 2, 'TABLE ' || oid::regclass, relowner FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer') AND relkind = 'r'
  UNION
  SELECT 3, 'FUNCTION ' || f.oid::regprocedure, f.proowner FROM $TABLES
  JOIN pg_trigger g ON g.tgrelid = c.oid AND g.tgname = '~outbox_tailer' JOIN pg_proc f ON f.oid = g.tgfoid
  UNION
  SELECT 4, 'PUBLICATION ' || quote_ident(pubname), pubowner FROM pg_publication WHERE pubname = $3 AND NOT puballtables
) o(rank, name, owner) JOIN pg_roles r ON r.oid = o.owner
WHERE NOT pg_has_role(o.owner, 'USAGE') ORDER BY o.rank, o.name";

const SCHEMA: &str = "SCHEMA outbox_tailer";

/// An object of the setup that the current role does not own.
#[apply(from_row)]
struct ForeignObject {
    /// Its kind and name, in ALTER syntax.
    name: String,
    owner: String,
    /// This field and the next describe the owner.
    is_superuser: bool,
    has_other_publication: bool,
}

impl ForeignObject {
    fn is_publication(&self) -> bool {
        self.name.starts_with("PUBLICATION ")
    }
}

pub(super) struct Owners {
    /// The current role, as a quoted identifier.
    role: String,
    /// The owners of the outbox tables that exist, and whether the current role has their privileges.
    of_tables: Vec<(String, bool)>,
    foreign: Vec<ForeignObject>,
    has_row_filter: bool,
}

impl Owners {
    pub(super) async fn read(server: &Server) -> Result<Self> {
        let what = "read the owners of the outbox tables and of schema outbox_tailer";
        let (client, publication) = (&server.sql.client, &server.config.postgres.publication);
        let (schemas, tables) = table_parameters(&server.config.tables);
        let [of_tables, foreign] =
            [TABLE_OWNERS, FOREIGN_OBJECTS].map(|sql| sql.replace("$TABLES", TABLES));
        let mut foreign: Vec<ForeignObject> = client
            .rows(what, &foreign, &[&schemas, &tables, publication])
            .await?;
        // A worker must check any change of the publication, and only a change of its tables needs its
        // owner. So it is left alone until nothing else can be the cause.
        if foreign.len() > 1 {
            foreign.retain(|it| !it.is_publication());
        }
        Ok(Owners {
            role: server.role.clone(),
            of_tables: client.rows(what, &of_tables, &[&schemas, &tables]).await?,
            foreign,
            has_row_filter: server.config.postgres.row_filter,
        })
    }

    pub(super) fn has_tables(&self) -> bool {
        !self.of_tables.is_empty()
    }

    /// Returns whether the current role owns the outbox tables, itself or as a member of their owners.
    pub(super) fn is_table_owner(&self) -> bool {
        self.has_tables() && self.of_tables.iter().all(|(_, is_member)| *is_member)
    }

    /// Returns the advice for a role that does not own the outbox tables.
    pub(super) fn log_in_hint(&self) -> String {
        let owner = match &self.of_tables[..] {
            [] => "the role that sets up this database".to_owned(),
            [(owner, _)] => format!("{}, the table's owner", quote::text(owner)),
            _ => "a role that is a member of each table's owner".to_owned(),
        };
        format!("for this command, set OUTBOX_TAILER_DATABASE_URL to connect as {owner}")
    }

    /// Names the real owners, if the current role owns the outbox tables but not all of the setup.
    pub(super) fn mismatch(&self) -> Option<String> {
        let first = self.foreign.first().filter(|_| self.is_table_owner())?;
        let owners = BTreeSet::from_iter(self.foreign.iter().map(|it| quote::text(&it.owner)));
        let objects = match self.foreign.len() {
            1 => "is",
            _ => "and other objects of the setup are",
        };
        Some(format!(
            "{} {objects} owned by {}, not by the table's owner {}",
            quote::sql(&first.name),
            Vec::from_iter(owners).join(" and "),
            self.new_owner()
        ))
    }

    /// Prefers the tables' owner to a member of it, which might be a person or a temporary login.
    fn new_owner(&self) -> String {
        match &self.of_tables[..] {
            [(owner, _)] => quoted_identifier(owner),
            _ => self.role.clone(),
        }
    }

    /// Returns the statements that resolve a [mismatch](Self::mismatch). There are none if they would take
    /// the schema from another service, since all slots of a database share it.
    fn transfer(&self) -> Option<String> {
        let of_ordinary_roles = || self.foreign.iter().filter(|it| !it.is_superuser);
        if of_ordinary_roles().any(|it| it.has_other_publication) {
            return None;
        }
        let alter = |it: &ForeignObject| {
            format!(
                "ALTER {} OWNER TO {};",
                quote::sql(&it.name),
                self.new_owner()
            )
        };
        let mut statements = Vec::from_iter(self.foreign.iter().map(alter));
        // An owner's privileges move with the object, and a worker might be running as that role.
        for it in
            of_ordinary_roles().filter(|it| it.name == SCHEMA || it.name.starts_with("TABLE "))
        {
            let (name, owner) = (quote::sql(&it.name), quoted_identifier(&it.owner));
            statements.push(format!("GRANT ALL ON {name} TO {owner};"));
        }
        if self.foreign.iter().any(ForeignObject::is_publication) {
            let effect = if self.has_row_filter {
                "-- with a row filter, this halts the worker until you run outbox-tailer recover with the previous [[outbox]] entries"
            } else {
                "-- before the next init, let a worker with the previous [[outbox]] entries stream, which checks the altered publication"
            };
            statements.push(effect.to_owned());
        }
        Some(statements.join(" "))
    }

    /// Returns the fault whose fix gives the setup to the table's owner. Report it only if a privilege is
    /// missing, because an installation can also work with grants.
    pub(super) fn transfer_fault(&self) -> Option<Finding> {
        let fix = Step::sql(&format!("/* as a superuser */ {}", self.transfer()?));
        Some(Finding::new(
            Fault::Ownership,
            self.mismatch()?,
            "one owner for the outbox and for what `outbox-tailer init` has created",
            fix.by(Role::Superuser),
        ))
    }

    /// Replaces the advice of a privilege error, if the wrong login or a [mismatch](Self::mismatch) explains it.
    fn explain(&self, error: &Error) -> Option<Error> {
        let command = COMMAND.get().map(String::as_str);
        let is_for_worker_role = matches!(command, None | Some("run" | "status" | "peek"));
        if !is_for_worker_role && self.has_tables() && !self.is_table_owner() {
            let lead = "or, unless the worker uses this role, give it what it lacks; for the statements, run";
            let grant = (command != Some("init")).then(|| Step::with(lead, check_command()));
            let log_in = Error::usage(error.cause()).with_hint(self.log_in_hint());
            return Some(log_in.with_steps(grant));
        }
        if self.foreign.first()?.is_publication() && !error.cause().contains("publication") {
            return None;
        }
        let transfer = self
            .transfer()
            .map(|sql| Step::run(Command::sql(&sql)).by(Role::Superuser));
        let check = Step::with("to list what is still missing, run", check_command());
        let explained = Error::usage(error.cause()).because(self.mismatch()?);
        Some(explained.with_steps(transfer).with_step(check))
    }
}

/// Names the real owner of the setup, if `error` would advise the table's owner to turn to the table's
/// owner. Any other error is returned unchanged.
pub(crate) async fn with_real_owner(config: &Config, error: Error) -> Error {
    if !is_missing_privilege(&error) {
        return error;
    }
    let owners = async {
        let mut server = Server::connect(config).await?;
        server.config = expand_for_check(&server.sql.client, config).await?;
        Owners::read(&server).await
    };
    let explained = owners.await.ok().and_then(|owners| owners.explain(&error));
    explained.unwrap_or(error)
}
