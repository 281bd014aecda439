//! Converts a query of Diesel to a query of sqlx.

use diesel::{
    QueryResult,
    pg::{Pg, PgMetadataLookup, PgQueryBuilder, PgTypeMetadata},
    query_builder::{QueryBuilder as _, QueryFragment, bind_collector::RawBytesBindCollector},
    result::Error,
};
use idempotent_runtime::sqlx::{
    self, AssertSqlSafe, Encode, Postgres, Type,
    encode::IsNull,
    error::BoxDynError,
    postgres::{PgArgumentBuffer, PgArguments, PgTypeInfo, types::Oid},
    query::Query,
};

/// PostgreSQL infers the type of a parameter with this OID from the statement.
const UNSPECIFIED_OID: u32 = 0;

pub(super) fn to_sqlx(
    source: &dyn QueryFragment<Pg>,
) -> QueryResult<Query<'static, Postgres, PgArguments>> {
    let mut sql = PgQueryBuilder::default();
    source.to_sql(&mut sql, &Pg)?;
    let mut parameters = RawBytesBindCollector::<Pg>::new();
    source.collect_binds(&mut parameters, &mut InferredTypes, &Pg)?;
    let oids: Result<Vec<u32>, _> = parameters
        .metadata
        .iter()
        .map(PgTypeMetadata::oid)
        .collect();
    let oids = oids.map_err(|error| Error::SerializationError(error.into()))?;

    // sqlx caches statements by their SQL alone. Without this comment, the server would decode the
    // parameters with the types of an earlier query that had the same SQL.
    let sql = format!("{}\n-- parameter types: {oids:?}", sql.finish());
    let mut query = sqlx::query(AssertSqlSafe(sql));
    for (oid, bytes) in oids.into_iter().zip(parameters.binds) {
        query = query.bind(Parameter { oid, bytes });
    }
    Ok(query.persistent(source.is_safe_to_cache_prepared(&Pg)?))
}

/// Lets the server infer custom types, such as enums.
struct InferredTypes;

impl PgMetadataLookup for InferredTypes {
    fn lookup_type(&mut self, _name: &str, _schema: Option<&str>) -> PgTypeMetadata {
        PgTypeMetadata::new(UNSPECIFIED_OID, UNSPECIFIED_OID)
    }
}

/// A value that Diesel has encoded.
struct Parameter {
    oid: u32,
    bytes: Option<Vec<u8>>,
}

impl Type<Postgres> for Parameter {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(Oid(UNSPECIFIED_OID))
    }
}

impl Encode<'_, Postgres> for Parameter {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        Encode::<Postgres>::encode_by_ref(&self.bytes, buffer)
    }

    fn produces(&self) -> Option<PgTypeInfo> {
        Some(PgTypeInfo::with_oid(Oid(self.oid)))
    }
}
