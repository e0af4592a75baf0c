//! Runs SQL statements, and reads their rows into Rust types.
//!
//! Every statement names its purpose, such as `"read the position row"`. If it fails, the error is
//! `could not read the position row`, with the server's message as the detail.

use std::time::SystemTime;

use tokio_postgres::types::{FromSqlOwned, Json, PgLsn, ToSql};
use tokio_postgres::{GenericClient, Row};

use crate::error::Result;
use crate::postgres::errors::sql_error;
use crate::postgres::xid::{FullXid, Xid};

pub(crate) type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

/// The result of a statement whose caller describes the failure, or inspects its SQLSTATE.
pub(crate) type SqlResult<T> = Result<T, tokio_postgres::Error>;

/// Statements on a client or in a transaction.
pub(crate) trait Query: GenericClient {
    /// Runs a query that returns exactly one row.
    async fn one<T: FromRow>(&self, what: &str, sql: &str, params: Params<'_>) -> Result<T> {
        let row = self.query_one(sql, params).await;
        row.and_then(T::from_row).could_not(what)
    }

    /// Runs a query that returns at most one row.
    async fn optional<T: FromRow>(
        &self,
        what: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Option<T>> {
        let row = self.query_opt(sql, params).await.could_not(what)?;
        row.map(T::from_row).transpose().could_not(what)
    }

    async fn rows<T: FromRow>(&self, what: &str, sql: &str, params: Params<'_>) -> Result<Vec<T>> {
        let rows = self.query(sql, params).await.could_not(what)?;
        let read = |row| T::from_row(row).could_not(what);
        rows.into_iter().map(read).collect()
    }

    /// Runs a statement, and returns the number of rows that it changed.
    async fn run(&self, what: &str, sql: &str, params: Params<'_>) -> Result<u64> {
        self.execute(sql, params).await.could_not(what)
    }

    /// Works like [`Self::run`], if the number of rows does not matter.
    async fn write(&self, what: &str, sql: &str, params: Params<'_>) -> Result<()> {
        self.run(what, sql, params).await.map(drop)
    }

    /// Runs any number of statements without parameters.
    async fn script(&self, what: &str, sql: &str) -> Result<()> {
        self.batch_execute(sql).await.could_not(what)
    }
}

impl<C: GenericClient> Query for C {}

/// Converts the error of a call that [`Query`] does not cover, such as a commit.
pub(crate) trait CouldNot<T> {
    fn could_not(self, what: &str) -> Result<T>;
}

impl<T> CouldNot<T> for SqlResult<T> {
    fn could_not(self, what: &str) -> Result<T> {
        self.map_err(|e| sql_error(&format!("could not {what}"), e))
    }
}

/// A type that a row is read into: the value of its only column, a tuple of up to four columns, or a
/// struct with [`from_row`].
pub(crate) trait FromRow: Sized {
    fn from_row(row: Row) -> SqlResult<Self>;
}

/// Implements [`FromRow`] for a struct: each field is read from the column with its name. Use it as
/// `#[apply(from_row)]`, or as `from_row!(impl Name { fields })` for a struct of another module.
macro_rules! from_row {
    (impl $name:ident { $($field:ident),* }) => {
        impl $crate::postgres::FromRow for $name {
            fn from_row(row: tokio_postgres::Row) -> $crate::postgres::SqlResult<Self> {
                Ok(Self { $($field: row.try_get(stringify!($field))?,)* })
            }
        }
    };
    ($(#[$outer:meta])* $vis:vis struct $name:ident { $($(#[$inner:meta])* $field_vis:vis $field:ident: $type:ty,)* }) => {
        $(#[$outer])* $vis struct $name { $($(#[$inner])* $field_vis $field: $type,)* }

        $crate::postgres::from_row!(impl $name { $($field),* });
    };
}
pub(crate) use from_row;

impl FromRow for Row {
    fn from_row(row: Row) -> SqlResult<Self> {
        Ok(row)
    }
}

/// Reads a `bigint` that is never negative, such as a count.
impl FromRow for u64 {
    fn from_row(row: Row) -> SqlResult<Self> {
        row.try_get(0).map(i64::unsigned_abs)
    }
}

macro_rules! one_column {
    ($($type:ty $(where $inner:ident)?),*) => {$(
        impl$(<$inner>)? FromRow for $type where Self: FromSqlOwned {
            fn from_row(row: Row) -> SqlResult<Self> {
                row.try_get(0)
            }
        }
    )*};
}
one_column!(bool, i16, i32, i64, u32, f64, Xid, FullXid, String, PgLsn, SystemTime, serde_json::Value, Option<T> where T, Vec<T> where T, Json<T> where T);

macro_rules! tuple {
    ($($type:ident $at:literal),*) => {
        impl<$($type: FromSqlOwned),*> FromRow for ($($type,)*) {
            fn from_row(row: Row) -> SqlResult<Self> {
                Ok(($(row.try_get($at)?,)*))
            }
        }
    };
}
tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);
tuple!(A 0, B 1, C 2, D 3);
