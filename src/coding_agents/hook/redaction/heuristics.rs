//! Decides by its shape whether the text after a label is a secret, an ordinary name or source code.

use super::masked_parts::word_prefix_length;
use super::shell::is_in_word_list;

/// The least length of a value that is masked only because its name ends in "key".
const RANDOM_BYTES_MIN: usize = 16;
/// Functions that only convert or wrap their argument.
const CONVERSIONS: &str = "Secret SecretStr SecretString Some atob b64decode b64encode btoa encode from new of";

/// Returns whether a line starts with a long word of letters and digits that is not part of a path.
pub(super) fn looks_random(line: &str) -> bool {
    let (word, rest) = line.split_at(word_prefix_length(line, "_+-"));
    let digits = word.bytes().filter(u8::is_ascii_digit).count();
    word.len() >= RANDOM_BYTES_MIN && (2..word.len()).contains(&digits) && !rest.starts_with(['/', '.', '('])
}

/// Returns whether a line starts with a call or an index expression in source code.
pub(super) fn starts_with_call_or_index(line: &str) -> bool {
    let line = line.strip_prefix("await ").or_else(|| line.strip_prefix("new ")).unwrap_or(line);
    let name = word_prefix_length(line, "_.:");
    // A generated password may contain brackets too.
    let is_generated = !line[..name].contains(['_', '.', ':'])
        && line[..name].contains(|character: char| character.is_ascii_digit())
        && !is_short_function_name(&line[..name]);
    name > 0
        && !is_generated
        && line[name..].starts_with(['(', '['])
        && line.trim_end().ends_with([')', ']', ';', ',', '(', '{'])
}

/// Returns whether a word is a short lowercase name with at most one short number, such as `sha256` or `b64encode`.
pub(super) fn is_short_function_name(word: &str) -> bool {
    let mut numbers = word.split(|character: char| !character.is_ascii_digit()).filter(|number| !number.is_empty());
    word.len() <= 12
        && word.starts_with(char::is_lowercase)
        && !word.contains(char::is_uppercase)
        && numbers.next().is_none_or(|number| number.len() <= 3)
        && numbers.next().is_none()
}

/// Returns the position of the string in a line that starts with a conversion such as `String::from("…")`, or that
/// passes a likely password to any function.
pub(super) fn find_string_in_conversion_call(line: &str) -> Option<usize> {
    let (function, rest) = line.split_at(word_prefix_length(line, "_.:"));
    let is_conversion = function.rsplit(['.', ':']).next().is_some_and(|name| is_in_word_list(name, CONVERSIONS));
    let argument = rest.strip_prefix('(')?;
    let string = argument.strip_prefix('b').unwrap_or(argument).strip_prefix(['"', '\''])?.split(['"', '\'']).next()?;
    (is_conversion || (!function.is_empty() && looks_like_password(string))).then_some(function.len() + 1)
}

/// Returns the position of the second string in a line that starts with a pair such as `("ada", "…")`.
pub(super) fn find_second_string_of_pair(line: &str) -> Option<usize> {
    let (first, rest) = line.strip_prefix('(')?.split_once(',')?;
    let rest = rest.trim_start_matches(' ');
    (!first.contains([' ', '(', ')']) && rest.starts_with(['"', '\''])).then_some(line.len() - rest.len())
}

/// Returns the position after the host's slash in a line that starts with a URL, quoted or not.
pub(super) fn find_url_path(line: &str) -> Option<usize> {
    let url = line.trim_start_matches(['"', '\'']);
    let host = url[word_prefix_length(url, "+")..].strip_prefix("://")?;
    let path = host[word_prefix_length(host, ".:-")..].strip_prefix('/')?;
    (word_prefix_length(path, "_-") > 0).then_some(line.len() - path.len())
}

/// Returns the text before the first space, quote or shell operator of a line.
pub(super) fn first_word(line: &str) -> &str {
    line.split([' ', '\t', '"', '\'', ';', '|', '&', ')']).next().unwrap_or(line)
}

/// Returns whether a word consists of lowercase words and numbers, as a branch, a tag, a task or a port does.
pub(super) fn is_lowercase_words_and_numbers(word: &str) -> bool {
    let is_ordinary = |part: &str| {
        part.bytes().all(|byte| byte.is_ascii_lowercase())
            || (part.len() <= 5 && part.trim_start_matches('v').bytes().all(|byte| byte.is_ascii_digit()))
    };
    !word.is_empty() && word.len() <= 64 && word.split(['-', '_', '.', '/', ':']).all(is_ordinary)
}

/// Returns whether a text is a few short words with at most one number, as a branch's name often is.
pub(super) fn is_hyphenated_phrase(text: &str) -> bool {
    let numbers = text.split('-').filter(|part| part.starts_with(char::is_numeric)).count();
    is_lowercase_words_and_numbers(text)
        && numbers <= 1
        && text.split(['-', '_']).all(|part| part.len() < RANDOM_BYTES_MIN)
}

/// Returns whether a word has letters and digits, and is neither a variable's name, a file nor an ordinary name.
pub(super) fn looks_like_password(word: &str) -> bool {
    word.contains(char::is_lowercase)
        && word.contains(char::is_numeric)
        && !word.contains(['/', '.', ' '])
        && !is_lowercase_words_and_numbers(word)
}

/// Returns whether a word starts with the name of a setting and its operator. Base64 may end in `=` too.
pub(super) fn starts_with_setting_assignment(word: &str) -> bool {
    let (name, rest) = word.split_at(word_prefix_length(word, "_.-"));
    let is_padding = rest.bytes().all(|byte| byte == b'=')
        && name.contains(char::is_lowercase)
        && !is_lowercase_words_and_numbers(name);
    rest.starts_with([':', '=']) && !is_padding
}

/// Returns whether a word maps one port to another, as `8080:80` does.
pub(super) fn is_port_mapping(word: &str) -> bool {
    word.contains(':') && word.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte))
}
