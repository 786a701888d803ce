//! Finds the secrets that have a recognizable form: vendors' keys, JWTs and credentials in URLs.

use std::ops::Range;

use super::heuristics::is_hyphenated_phrase;
use super::masked_parts::{MaskedParts, has_shell_syntax, word_prefix_length};
use super::shell::ShellRole;
use super::value_masker::is_reference_or_visible_argument;

/// Prefixes of keys, the characters besides letters and digits that may follow, and the least number that must follow.
const KEYS: [(&str, &str, usize); 8] = [
    // AWS
    ("AKIA ASIA", "", 16),
    // GitHub, OpenAI and Anthropic, Slack
    ("ghp_ gho_ ghs_ ghu_ ghr_ github_pat_ sk- xoxa- xoxb- xoxe- xoxp- xoxr- xoxs- xapp-", "_-", 20),
    // GitLab
    ("glpat- gldt- glrt- glptt- glcbt- glft- gloas- glagent- glsoat-", "_.-", 16),
    // Google
    ("AIza GOCSPX-", "_-", 20),
    // Google's access tokens, SendGrid, Vault, Doppler
    ("ya29. SG. hvs. hvb. dp.st. dp.pt.", "_.-", 24),
    // Stripe, Shopify, DigitalOcean, Linear, Supabase, Databricks
    ("sk_live_ sk_test_ rk_live_ rk_test_ whsec_ shpat_ shpss_ dop_v1_ doo_v1_ lin_api_ sbp_", "", 16),
    // npm, Hugging Face, Groq, xAI, RubyGems
    ("npm_ hf_ gsk_ xai- rubygems_", "", 30),
    // PyPI, Docker Hub, Grafana, Tailscale, Atlassian, age
    ("pypi-AgE dckr_pat_ glsa_ tskey- ATATT3 AGE-SECRET-KEY-", "_=-", 20),
];
/// URLs whose remaining path is a secret.
const WEBHOOKS: [&str; 3] = ["hooks.slack.com/services/", "discord.com/api/webhooks/", "api.telegram.org/bot"];
/// The least length of a user's name in a URL that is taken for a token.
const URL_TOKEN_BYTES_MIN: usize = 20;

pub(super) fn mask_known_formats(parts: &mut MaskedParts<'_>) {
    let text = parts.text();
    for (prefixes, others, length_min) in KEYS {
        prefixes
            .split(' ')
            .filter(|prefix| text.contains(prefix))
            .for_each(|prefix| mask_keys_with_prefix(parts, prefix, others, length_min));
    }
    find_jwts(parts);

    for (start, webhook) in WEBHOOKS.iter().flat_map(|webhook| text.match_indices(webhook)) {
        let start = start + webhook.len();
        parts.mask(start..start + word_prefix_length(parts.line_after(start), "/:_-"));
    }

    for (start, _) in text.match_indices("://") {
        find_url_credentials(parts, start + 3);
    }

    // Go's MySQL driver takes `USER:PASSWORD@tcp(HOST)`, without a scheme.
    for (end, _) in text.match_indices("@tcp(") {
        let login = parts.line_before(end).rsplit([' ', '\t', '"', '\'', '`']).next().unwrap_or_default();
        let password = login.split_once(':').map_or("", |(_, password)| password);
        let range = end - password.len()..end;
        if !login.contains("://")
            && !password.starts_with(['$', '%'])
            && !parts.range_has_shell_role(range.clone(), ShellRole::Separator)
        {
            parts.set_may_hide_command_if(has_shell_syntax(password));
            parts.mask(range);
        }
    }
}

fn mask_keys_with_prefix(parts: &mut MaskedParts<'_>, prefix: &str, others: &str, length_min: usize) {
    let text = parts.text();
    let mut end = 0;
    for (start, _) in text.match_indices(prefix) {
        // A short prefix also occurs within words, as `sk-` does in `task-`.
        let is_in_word = match text.as_bytes()[..start] {
            [.., b'\\', _] | [.., b'%', _, _] | [.., b'-', _] | [.., b'0'..=b'9', b'm'] => false,
            [.., last] => prefix.len() < 4 && last.is_ascii_alphabetic(),
            [] => false,
        };
        if start < end || is_in_word {
            continue;
        }
        let rest = &text[start + prefix.len()..];
        let body = rest[..word_prefix_length(rest, others)].trim_end_matches('.');
        let is_phrase = prefix == "sk-" && is_hyphenated_phrase(body);
        if body.len() >= length_min && !is_phrase {
            end = start + prefix.len() + body.len();
            mask_key(parts, start..end);
        }
    }
}

fn find_jwts(parts: &mut MaskedParts<'_>) {
    let text = parts.text();
    let mut searched = 0;
    for (start, _) in text.match_indices("eyJ") {
        if start < searched {
            continue;
        }
        searched = start + word_prefix_length(&text[start..], "_.-");
        if text[start..searched].matches('.').count() >= 2 {
            let token = &text[start..searched];
            // A full stop after the signature ends a sentence.
            let token = token.strip_suffix('.').filter(|token| token.matches('.').count() >= 2).unwrap_or(token);
            mask_key(parts, start..start + token.len());
        }
    }
}

/// Masks a key, which could also be the name of a file or a host if it is an unquoted operand or follows a slash.
fn mask_key(parts: &mut MaskedParts<'_>, key: Range<usize>) {
    let before = parts.line_before(key.start);
    let follows_flag = before.trim_end().rsplit(' ').next().is_some_and(|word| word.starts_with("--"));
    let is_operand = before.ends_with(' ') && parts.shell_role_at(key.start) == ShellRole::Unquoted && !follows_flag;
    parts.set_may_hide_command_if(
        is_operand || (before.ends_with('/') && !parts.text()[key.end..].starts_with(['@', ':'])),
    );
    parts.mask(key);
}

/// Masks the password or token of the URL whose authority starts at `start`.
fn find_url_credentials(parts: &mut MaskedParts<'_>, start: usize) {
    let rest = &parts.text()[start..];
    let ends_url = |(index, byte): &(usize, u8)| {
        byte.is_ascii_whitespace() || *byte == b'"' || rest.as_bytes()[*index..].starts_with(b"://")
    };
    let url = &rest[..rest.bytes().enumerate().find(ends_url).map_or(rest.len(), |(index, _)| index)];
    let authority = &url[..url.find(['/', '?', '#']).unwrap_or(url.len())];

    let is_ipv6_host = url.starts_with('[');
    let colon = if is_ipv6_host { None } else { authority.find(':') };
    let Some((colon, first_at)) = colon.and_then(|colon| Some((colon, colon + url[colon..].find('@')?))) else {
        let user = &url[..word_prefix_length(url, "_-")];
        let is_token = user.len() >= URL_TOKEN_BYTES_MIN && user.contains(|character: char| character.is_ascii_digit());
        if is_token && url[user.len()..].starts_with('@') {
            parts.mask(start..start + user.len());
        }
        return;
    };

    // A password may contain `@`. The last one before the path ends it.
    let host_end = url[first_at..].find(['/', '?', '#', ',', '\'']).map_or(url.len(), |length| first_at + length);
    let user = &url[..colon];
    let password = &url[colon + 1..url[..host_end].rfind('@').unwrap_or(first_at)];

    if first_at > authority.len() {
        // In `HOST:PORT/PATH@OTHER`, a mask would make `OTHER` look like the host.
        let is_port = authority[colon + 1..].bytes().all(|byte| byte.is_ascii_digit());
        let has_port = is_port && authority.len() > colon + 1;
        let is_host = user.contains('.') || user == "localhost" || (has_port && password.ends_with('/'));
        let starts_password = !has_port && password.starts_with(['#', '?']);
        if (is_port && is_host && !starts_password) || (user.starts_with("git@") && !is_port) {
            return;
        }
        parts.set_may_hide_command_if(is_port);
    }
    if password.starts_with('$') && is_reference_or_visible_argument(password, false) {
        return;
    }

    let range = start + colon + 1..start + colon + 1 + password.len();
    let end = (start..range.end).find(|at| parts.shell_role_at(*at) == ShellRole::Separator).unwrap_or(range.end);
    let range = range.start..end.max(range.start);
    parts.set_may_hide_command_if(has_shell_syntax(&parts.text()[range.clone()]));
    parts.mask(range);
}
