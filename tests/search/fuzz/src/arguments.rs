//! Command lines. Each one is parsed, or rejected with a message and the right exit code.
//! `--flag=value` means the same as `--flag value`. Durations and tokens follow their rules.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use leasehold::fuzz::{ParseError, ParsedArgs, USAGE_CODE, duration, parse, token};

const WORDS_MAX: usize = 24;

/// The input is a text with one word in each line.
pub fn check(bytes: &[u8]) {
    let words: Vec<OsString> = [&b"leasehold"[..]]
        .into_iter()
        .chain(bytes.split(|byte| *byte == b'\n').take(WORDS_MAX))
        .map(|word| OsString::from_vec(word.to_vec()))
        .collect();
    match parse(&words) {
        Ok(understood) => {
            assert_eq!(parse(&words).map(|again| again.all).ok().as_ref(), Some(&understood.all));
            check_equals_syntax(&words, &understood);
        }
        Err(ParseError { code, text }) => {
            assert!(code == 0 || code == i32::from(USAGE_CODE), "exit code {code}");
            assert!(!text.trim().is_empty());
        }
    }
    words.iter().filter_map(|word| word.to_str()).for_each(value);
}

/// Checks that `--wait 5s` means the same as `--wait=5s`. The flags of a command that `leasehold`
/// runs are left out.
fn check_equals_syntax(words: &[OsString], understood: &ParsedArgs) {
    const FLAGS: [&str; 5] = ["--timeout", "--ttl", "--wait", "--token", "--endpoints"];
    // The value of these commands can look like a flag.
    if words.iter().any(|word| word == "put" || word == "append") {
        return;
    }
    let own = &words[..words.len() - understood.command_words];
    let end = own.iter().position(|word| word == "--").unwrap_or(own.len());
    for flag in FLAGS {
        let Some(at) = words[..end].iter().position(|word| word == flag) else { continue };
        // The previous word can be a flag, which takes this word as its value.
        let taken = words[at - 1].as_bytes().starts_with(b"-");
        let (false, Some(value)) = (taken, words.get(at + 1)) else { continue };
        let mut one = OsString::from(flag);
        one.push(OsStr::new("="));
        one.push(value);
        let mut words = words.to_vec();
        words.splice(at..=at + 1, [one]);
        let again = parse(&words).expect("the same command line");
        assert_eq!(again.all, understood.all);
        assert_eq!(again.timeout, understood.timeout);
        assert_eq!(again.endpoints, understood.endpoints);
    }
}

fn value(word: &str) {
    match duration(word) {
        Ok(length) => {
            let spelled = humantime::format_duration(length).to_string();
            assert_eq!(duration(&spelled), Ok(length), "{spelled}");
            assert!(length <= Duration::MAX && !word.contains(['-', 'M']));
        }
        Err(why) => assert!(why.contains("such as 30s"), "{why}"),
    }
    if let Ok(number) = word.parse::<u64>() {
        assert_eq!(token(number), if number == 0 { Err(USAGE_CODE) } else { Ok(number) });
    }
}
