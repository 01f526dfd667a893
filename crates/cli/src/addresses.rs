//! Checks the addresses in positional arguments, by the same rules as `--endpoints`.

use leasehold_client::internal::parse_endpoints;
use leasehold_types::BadField;

use crate::common::Common;

impl Common {
    /// The `host:port` of each address in these comma-separated lists.
    pub(crate) fn addresses(&self, lists: &[String]) -> Result<Vec<String>, BadField> {
        let checked =
            parse_endpoints(lists, &*self.client_config().connector).map_err(|mut bad| {
                bad.field = bad.field.replace("endpoints", "addresses").into();
                bad
            })?;
        Ok(checked.iter().map(ToString::to_string).collect())
    }

    /// The `host:port` of a single address.
    pub(crate) fn address(&self, text: &str) -> Result<String, BadField> {
        match <[String; 1]>::try_from(self.addresses(&[text.to_owned()])?) {
            Ok([address]) => Ok(address),
            Err(all) => {
                Err(BadField::new("address", format!("{} addresses", all.len()), "one host:port"))
            }
        }
    }
}
