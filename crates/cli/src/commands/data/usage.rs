//! `leasehold data usage`: shows the stored bytes and the quota of each prefix.

use bytesize::ByteSize;
use leasehold_admin::{PrefixUsage, Usage};
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Show, align_columns, as_one_word};

#[derive(Debug, Serialize)]
struct Report<'a> {
    prefixes: Vec<Row<'a>>,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    prefix: &'a str,
    bytes: u64,
    quota_bytes: Option<u64>,
    is_default_quota: bool,
}

impl<'a> From<&'a PrefixUsage> for Row<'a> {
    fn from(usage: &'a PrefixUsage) -> Self {
        let PrefixUsage { ref prefix, bytes, quota_bytes, is_default_quota } = *usage;
        Self {
            prefix,
            bytes,
            quota_bytes: Some(quota_bytes).filter(|it| *it > 0),
            is_default_quota,
        }
    }
}

impl Show for Report<'_> {
    fn text(&self) -> String {
        let rows = self.prefixes.iter().map(|row| {
            let quota = row.quota_bytes.map_or("-".to_owned(), |it| ByteSize(it).to_string());
            let default = if row.is_default_quota { " (default)" } else { "" };
            format!("{}\t{}\t{quota}{default}", as_one_word(row.prefix), ByteSize(row.bytes))
        });
        let total = format!("(total)\t{}", ByteSize(self.bytes));
        align_columns(["PREFIX\tSTORED\tQUOTA".to_owned()].into_iter().chain(rows).chain([total]))
    }
}

pub(super) async fn run(common: &Common, prefix: &str) -> Result<Exit, Failure> {
    let store = common.store_client("")?;
    let Usage { prefixes, bytes } = common.admin().usage(&store, prefix).await?;
    let report = Report { prefixes: prefixes.iter().map(Row::from).collect(), bytes };
    common.output.show(&report).map(|()| Exit::Done)
}
