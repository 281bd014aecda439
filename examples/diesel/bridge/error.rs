//! Converts an error of sqlx to the error that a connection of Diesel would return.

use diesel::result::{DatabaseErrorInformation, DatabaseErrorKind as Kind, Error, SqlState};
use idempotent_runtime::sqlx::{
    self,
    postgres::{PgDatabaseError, PgErrorPosition},
};

pub(super) fn to_diesel(error: sqlx::Error) -> Error {
    let (kind, message) = match error {
        sqlx::Error::Database(error) => match error.try_downcast::<PgDatabaseError>() {
            Ok(error) => {
                return Error::DatabaseError(kind_of(error.code()), Box::new(ServerError(*error)));
            }
            Err(error) => (Kind::Unknown, error.to_string()),
        },
        sqlx::Error::Io(error) => (Kind::ClosedConnection, error.to_string()),
        error => (Kind::UnableToSendCommand, error.to_string()),
    };
    Error::DatabaseError(kind, Box::new(message))
}

fn kind_of(sqlstate: &str) -> Kind {
    match sqlstate {
        "23001" => Kind::RestrictViolation,
        "23502" => Kind::NotNullViolation,
        "23503" => Kind::ForeignKeyViolation,
        "23505" => Kind::UniqueViolation,
        "23514" => Kind::CheckViolation,
        "23P01" => Kind::ExclusionViolation,
        "25006" => Kind::ReadOnlyTransaction,
        "40001" => Kind::SerializationFailure,
        _ => Kind::Unknown,
    }
}

struct ServerError(PgDatabaseError);

impl DatabaseErrorInformation for ServerError {
    fn message(&self) -> &str {
        self.0.message()
    }

    fn details(&self) -> Option<&str> {
        self.0.detail()
    }

    fn hint(&self) -> Option<&str> {
        self.0.hint()
    }

    fn table_name(&self) -> Option<&str> {
        self.0.table()
    }

    fn column_name(&self) -> Option<&str> {
        self.0.column()
    }

    fn constraint_name(&self) -> Option<&str> {
        self.0.constraint()
    }

    fn sqlstate(&self) -> Option<SqlState> {
        self.0.code().parse().ok()
    }

    fn statement_position(&self) -> Option<i32> {
        match self.0.position()? {
            PgErrorPosition::Original(position) => position.try_into().ok(),
            PgErrorPosition::Internal { .. } => None,
        }
    }
}
