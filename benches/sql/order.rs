//! The table `orders` as an entity of SeaORM.

#![expect(unreachable_pub, reason = "the macros of SeaORM need public types")]

use sea_orm::{Set, entity::prelude::*};

#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    /// SeaORM needs a primary key, although the table has none.
    #[sea_orm(primary_key, auto_increment = false)]
    pub item: String,
}

#[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
pub enum Relation {}

impl ActiveModelBehavior for ActiveModel {}

/// Sends the same statement as the handlers that use `sqlx`.
pub(crate) async fn insert(db: &impl ConnectionTrait, item: &str) {
    let order = ActiveModel {
        item: Set(item.to_owned()),
    };
    Entity::insert(order)
        .exec_without_returning(db)
        .await
        .expect("a row");
}
