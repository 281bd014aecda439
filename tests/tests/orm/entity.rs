//! Orders and their lines.

#![expect(unreachable_pub, reason = "the macros of SeaORM need public types")]

use sea_orm::{ActiveModelTrait as _, ConnectionTrait, DbErr, Set};

pub(crate) async fn insert(db: &impl ConnectionTrait, item: &str) -> Result<i32, DbErr> {
    let order = order::ActiveModel {
        item: Set(item.to_owned()),
        ..Default::default()
    };
    Ok(order.insert(db).await?.id)
}

pub(crate) mod order {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i32,
        pub item: String,
        #[sea_orm(has_many)]
        pub lines: HasMany<super::line::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

pub(crate) mod line {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "lines")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i32,
        pub order_id: i32,
        pub quantity: i32,
        #[sea_orm(belongs_to, from = "order_id", to = "id")]
        pub order: HasOne<super::order::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}
