//! Lets Diesel decode the rows of sqlx.

use std::{num::NonZeroU32, ops::Range};

use diesel::{
    pg::{Pg, PgValue},
    row::{Field, PartialRow, Row, RowIndex, RowSealed},
};
use idempotent_runtime::sqlx::{Column as _, Row as _, postgres::PgRow};

/// A row of a result.
#[derive(Debug)]
pub struct DieselRow(pub(super) PgRow);

impl RowSealed for DieselRow {}

impl<'conn> Row<'conn, Pg> for DieselRow {
    type Field<'row>
        = DieselField<'row>
    where
        'conn: 'row;
    type InnerPartialRow = Self;

    fn field_count(&self) -> usize {
        self.0.len()
    }

    fn get<'row, I>(&'row self, index: I) -> Option<Self::Field<'row>>
    where
        'conn: 'row,
        Self: RowIndex<I>,
    {
        let index = self.idx(index)?;
        let column = self.0.columns().get(index)?;
        Some(DieselField {
            name: column.name(),
            oid: NonZeroU32::new(column.type_info().oid()?.0)?,
            // `as_bytes` fails only for NULL.
            bytes: self.0.try_get_raw(index).ok()?.as_bytes().ok(),
        })
    }

    fn partial_row(&self, range: Range<usize>) -> PartialRow<'_, Self> {
        PartialRow::new(self, range)
    }
}

impl RowIndex<usize> for DieselRow {
    fn idx(&self, index: usize) -> Option<usize> {
        (index < self.0.len()).then_some(index)
    }
}

impl RowIndex<&str> for DieselRow {
    fn idx(&self, name: &str) -> Option<usize> {
        let mut columns = self.0.columns().iter();
        columns.position(|column| column.name() == name)
    }
}

/// One value of a [`DieselRow`].
#[derive(Debug)]
pub struct DieselField<'row> {
    name: &'row str,
    oid: NonZeroU32,
    bytes: Option<&'row [u8]>,
}

impl<'row> Field<'row, Pg> for DieselField<'row> {
    fn field_name(&self) -> Option<&str> {
        Some(self.name)
    }

    fn value(&self) -> Option<PgValue<'_>> {
        self.bytes.map(|bytes| PgValue::new(bytes, &self.oid))
    }
}
