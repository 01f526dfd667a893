//! Log entries, commands on their way to the leader, and outcomes on their way back. Encoding a
//! decoded value must reproduce the input exactly.

use leasehold_core::{
    Batch, DataVersion, decode_commands, decode_outcomes, encode_commands, encode_outcomes,
};

/// Reads the input as each kind of document. At most one kind may accept it.
pub fn check(bytes: &[u8]) {
    let mut read = 0;
    assert_eq!(Batch::check(bytes), Batch::decode(bytes).map(drop));
    if let Ok(batch) = Batch::decode(bytes) {
        assert_eq!(batch.encode(), bytes);
        let commands = encode_commands(DataVersion::NEWEST, &batch.commands);
        assert_eq!(decode_commands(&commands), Ok((DataVersion::NEWEST, batch.commands)));
        read += 1;
    }
    if let Ok((version, commands)) = decode_commands(bytes) {
        assert_eq!(encode_commands(version, &commands), bytes);
        read += 1;
    }
    if let Ok(outcomes) = decode_outcomes(bytes) {
        let version = DataVersion::shared_with(bytes[1].into());
        assert_eq!(encode_outcomes(version, &outcomes), bytes);
        read += 1;
    }
    assert!(read <= 1, "the input decodes as two kinds");
}
