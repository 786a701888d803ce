//! Validates an answer against its question (AEP-0002, AEP-0008), and turns it into the agent's decision.
//!
//! An answer that does not fit, or has an entry that the agent would not receive, is rejected, and the question
//! stays open.

use serde::Deserialize;
use serde_json::Number;

use super::content_filter::ContentFilter;
use super::event_mapping::{HookInput, finish_json, object_with_member, read_display_text_member, read_text_member};
use super::question::mcp_form::{ChoiceAliases, McpField, content_for_server};
use super::question::{FormField, array_elements, is_user_question, option_id, option_label};
use crate::client::event_attributes::string_value_lossy;
use crate::wire::json::{Kind, ObjectWriter, Value, array, quoted, unescape, value_at};

pub(super) const DENIED: &str = "The user denied this request.";
const VALUES_NEEDED: &str = "answer a form with values, an object that has one member per field";

/// An answer that fits its question. Both forms are JSON objects like the `answer` of a command.
pub(super) struct ValidAnswer {
    /// What the agent receives.
    pub(super) applied: String,
    /// What `attention.answered` reveals at the question's capture level.
    pub(super) recorded: String,
    pub(super) is_denial: bool,
}

/// Validates an answer against the payload of its question. The error is the reason to reject it, and quotes nothing
/// from the answer. `takes_reason` says whether the text of a denial can reach the agent.
pub(super) fn validate_answer(
    question: &str,
    aliases: &ChoiceAliases,
    answer: Value<'_>,
    takes_reason: bool,
    filter: ContentFilter<'_>,
) -> Result<ValidAnswer, String> {
    #[derive(Deserialize)]
    struct QuestionForm {
        #[serde(default)]
        kind: String,
        #[serde(default)]
        fields: Vec<FormField>,
    }

    let mut form: QuestionForm = simd_json::from_slice(&mut question.as_bytes().to_vec()).map_err(|e| e.to_string())?;
    for field in &mut form.fields {
        field.aliases = aliases.get(&field.id).cloned().unwrap_or_default();
    }
    let option = read_text_member(answer, "option");
    let text = read_display_text_member(answer, "text").filter(|text| !text.trim().is_empty());

    let (option, text) = (option.as_deref(), text.as_deref());
    let fields = form.fields.as_slice();

    let (valid, used): (_, &[&str]) = if form.kind == "input" {
        let reply = text.ok_or("answer with text")?;
        (option_and_text(None, Some(reply), filter), &["text"])
    } else if form.kind != "form" || option == Some("deny") {
        (validate_permission_answer(option, text, takes_reason, filter)?, used_entries(option, text))
    } else if fields.is_empty() && option == Some("accept") {
        (option_and_text(option, None, filter), used_entries(option, text))
    } else if let Some(values) = answer.non_null_member("values") {
        (validate_form_values(fields, values, filter)?, &["values"])
    } else if fields.is_empty() {
        return Err("answer with the option accept or deny".to_owned());
    } else {
        (validate_single_field_answer(fields, option, text, filter)?, used_entries(option, text))
    };

    if has_other_entry(answer, used) {
        return Err(format!("the agent would receive only the {}; remove the other entries", used.join(" and ")));
    }
    Ok(valid)
}

/// Returns the entries that count in an answer without `values`. Beside an option, the text counts only if it is the
/// reason for a denial, or repeats the option.
fn used_entries(option: Option<&str>, text: Option<&str>) -> &'static [&'static str] {
    match (option, text) {
        (Some(option), Some(text)) if option == "deny" || text.trim().eq_ignore_ascii_case(option) => {
            &["option", "text"]
        }
        (Some(_), _) => &["option"],
        (None, _) => &["text"],
    }
}

/// Returns whether an object has a member that is not blank, besides the first of each of these `names`.
fn has_other_entry(object: Value<'_>, names: &[&str]) -> bool {
    let used = Vec::from_iter(names.iter().filter_map(|name| object.member(name)));
    let is_blank = |value: Value<'_>| match value.kind {
        Kind::Object => value.members().next().is_none(),
        Kind::Array => value.elements().next().is_none(),
        kind => kind == Kind::Null || value.string().is_some_and(|text| text.trim().is_empty()),
    };
    object.members().any(|member| !is_blank(member.value) && !used.contains(&member.value))
}

/// Validates an option or a text as the value of a form's only field, for a client that does not know forms.
fn validate_single_field_answer(
    fields: &[FormField],
    option: Option<&str>,
    text: Option<&str>,
    filter: ContentFilter<'_>,
) -> Result<ValidAnswer, String> {
    let ([field], Some(given)) = (fields, option.xor(text)) else { return Err(VALUES_NEEDED.to_owned()) };
    let value = quoted(single_field_value(field, given, option.is_none())?);
    let values = object_with_member(&field.id, &if field.multi { array([value]) } else { value });
    validate_form_values(fields, value_at(&values, 0).ok_or("the answer is not valid JSON")?, filter)
}

/// Returns the value that an option or typed text gives to a form's only field. Either can be a choice's label.
fn single_field_value<'a>(field: &'a FormField, given: &'a str, is_typed: bool) -> Result<&'a str, &'static str> {
    let is_id = field.choice_id(given).is_some();
    let is_free_text = is_typed && field.other;
    let with_label = |text, equals| Vec::from_iter(field.choices.iter().filter(|one| one.matches_answer(text, equals)));
    let mut named = with_label(given, |label, text| label == text);
    if named.is_empty() && !is_free_text && !is_id {
        named = with_label(given.trim(), str::eq_ignore_ascii_case);
    }

    match named[..] {
        _ if is_id && !is_typed => Ok(given),
        [choice] => Ok(&choice.id),
        [_, _, ..] => Err("several choices have this label; answer with the id of one as the option"),
        [] if is_id && is_free_text => Err("the text is the id of a choice; send it as the option, or reword it"),
        [] if field.other && !is_typed => Err("the option is not one of the choices"),
        [] => Ok(given),
    }
}

/// Builds the answer to a permission request, or the reply to a message, which has no option.
fn option_and_text(option: Option<&str>, text: Option<&str>, filter: ContentFilter<'_>) -> ValidAnswer {
    let shown = text.and_then(|text| filter.filter_text(text));
    let [applied, recorded] = [text, shown.as_deref()].map(|text| {
        let mut answer = ObjectWriter::default();
        answer.optional("option", option);
        answer.optional("text", text);
        finish_json(answer)
    });
    ValidAnswer { applied, recorded, is_denial: option == Some("deny") }
}

/// Reads the answer to a permission request. Text other than `allow` or `deny` denies the request and becomes the
/// reason.
fn validate_permission_answer(
    option: Option<&str>,
    text: Option<&str>,
    takes_reason: bool,
    filter: ContentFilter<'_>,
) -> Result<ValidAnswer, String> {
    let word = text.map(|text| text.trim().to_ascii_lowercase());
    let (option, reason) = match (option, word.as_deref()) {
        (Some("allow"), _) | (None, Some("allow")) => ("allow", None),
        (None, Some("deny")) => ("deny", None),
        (Some("deny") | None, Some(_)) if !takes_reason => {
            return Err("no text can reach the agent with this denial; send only the option deny".to_owned());
        }
        (Some("deny"), _) | (None, Some(_)) => ("deny", text),
        _ => return Err("answer with the option allow or deny, or with text".to_owned()),
    };
    Ok(option_and_text(Some(option), reason, filter))
}

fn validate_form_values(
    fields: &[FormField],
    values: Value<'_>,
    filter: ContentFilter<'_>,
) -> Result<ValidAnswer, String> {
    if values.kind != Kind::Object {
        return Err(VALUES_NEEDED.to_owned());
    }
    if has_other_entry(values, &Vec::from_iter(fields.iter().map(|field| field.id.as_str()))) {
        return Err("values has a member that is repeated or is not a field of the form".to_owned());
    }

    let mut applied = ObjectWriter::default();
    let mut recorded = ObjectWriter::default();
    for field in fields {
        let is_empty = |value: &Value<'_>| match value.kind {
            Kind::Array => value.elements().next().is_none(),
            _ => value.raw_string() == Some("") && chosen_id(field, *value).is_none(),
        };
        let Some(value) = values.non_null_member(&field.id).filter(|value| !is_empty(value)) else {
            if field.required {
                return Err(format!("field {} is required", field.id));
            }
            continue;
        };

        let items: Vec<Value<'_>> =
            if field.multi && value.kind == Kind::Array { value.elements().collect() } else { vec![value] };
        let has_valid_count = is_within(field, ["min_items", "max_items"], items.len());
        if !has_valid_count || !items.iter().all(|item| is_valid_field_value(field, *item)) {
            return Err(format!("the value of field {} is not one that the form allows", field.id));
        }

        let json = |item: &Value<'_>| chosen_id(field, *item).map_or_else(|| item.text.as_bytes().to_vec(), quoted);
        // The ids of choices, numbers and booleans are metadata. Anything that the user typed is not.
        let shown = items.iter().filter_map(|item| match item.kind {
            Kind::String if chosen_id(field, *item).is_none() => {
                let text = filter.filter_text(&string_value_lossy(*item))?;
                Some(quoted(filter.mask_for_member_name(&field.id).unwrap_or(&text)))
            }
            _ => Some(json(item)),
        });
        let shown: Vec<Vec<u8>> = shown.collect();

        if field.multi {
            applied.raw(&field.id, &array(items.iter().map(json)));
            recorded.raw(&field.id, &array(shown));
        } else {
            applied.raw(&field.id, &json(&value));
            shown.iter().for_each(|shown| recorded.raw(&field.id, shown));
        }
    }

    let [applied, recorded] = [applied, recorded].map(|values| object_with_member("values", &values.finish()));
    Ok(ValidAnswer { applied, recorded, is_denial: false })
}

/// Returns the id of the choice that a value names, if it names one.
fn chosen_id<'a>(field: &'a FormField, value: Value<'_>) -> Option<&'a str> {
    field.choice_id(&value.string()?)
}

fn is_valid_field_value(field: &FormField, value: Value<'_>) -> bool {
    match (field.kind.as_str(), value.kind) {
        ("string", Kind::String) => {
            is_within(field, ["min_length", "max_length"], string_value_lossy(value).chars().count())
        }
        ("boolean", Kind::True | Kind::False) => true,
        ("select", Kind::String) => field.other || chosen_id(field, value).is_some(),
        ("number", Kind::Number) => value.text.parse::<Number>().is_ok_and(|number| {
            (!field.integer || is_whole(value.text))
                && !field.min.as_ref().is_some_and(|min| is_less(&number, min))
                && !field.max.as_ref().is_some_and(|max| is_less(max, &number))
        }),
        _ => false,
    }
}

/// Returns whether a JSON number is whole. It reads the digits, because a float would round a long number's fraction away.
fn is_whole(number: &str) -> bool {
    let (digits, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let decimals = digits.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len());
    exponent.parse().is_ok_and(|exponent: usize| exponent >= decimals)
}

/// Returns whether `size` is within the limits that a field has under these two names.
fn is_within(field: &FormField, names: [&str; 2], size: usize) -> bool {
    let [min, max] = names.map(|name| field.constraints.get(name).and_then(serde_json::Value::as_f64));
    (min.unwrap_or(0.0)..=max.unwrap_or(f64::MAX)).contains(&(size as f64))
}

/// Compares two numbers. Integers of up to 64 bits are compared exactly.
fn is_less(a: &Number, b: &Number) -> bool {
    a.as_i128().zip(b.as_i128()).map_or_else(|| a.as_f64() < b.as_f64(), |(a, b)| a < b)
}

/// Returns the JSON that makes the agent act on a [`ValidAnswer::applied`].
pub(super) fn decision_json(
    input: &HookInput<'_>,
    mcp_fields: &[McpField],
    answer: &str,
) -> Result<String, &'static str> {
    let answer = value_at(answer, 0).ok_or("the stored answer is not valid JSON")?;
    let values = answer.member("values");

    let mut output = ObjectWriter::default();
    output.string("hookEventName", &input.name);
    if input.name == "Elicitation" {
        let is_declined = read_text_member(answer, "option").as_deref() == Some("deny");
        output.string("action", if is_declined { "decline" } else { "accept" });
        if !is_declined {
            output.raw("content", &content_for_server(mcp_fields, values));
        }
    } else {
        let mut decision = ObjectWriter::default();
        if let Some(values) = values
            && let Some(arguments) = input.root.member("tool_input")
            && is_user_question(input)
        {
            decision.string("behavior", "allow");
            decision.raw("updatedInput", &arguments_with_answers(arguments, values));
        } else if read_text_member(answer, "option").as_deref() == Some("allow") {
            decision.string("behavior", "allow");
            // Claude Code ignores the approval of an interactive tool that comes without its input.
            if input.is_interactive_tool() {
                let arguments = input.root.non_null_member("tool_input").map_or("{}", |arguments| arguments.text);
                decision.raw("updatedInput", arguments.as_bytes());
            }
        } else {
            decision.string("behavior", "deny");
            decision.string("message", read_display_text_member(answer, "text").as_deref().unwrap_or(DENIED));
        }
        output.raw("decision", &decision.finish());
    }

    Ok(object_with_member("hookSpecificOutput", &output.finish()))
}

/// Adds `answers` to the arguments of `AskUserQuestion`. It maps each question's text to the chosen labels.
fn arguments_with_answers(arguments: Value<'_>, values: Value<'_>) -> Vec<u8> {
    let mut answers = ObjectWriter::default();
    for (question, number) in array_elements(arguments, "questions").zip(1_usize..) {
        let Some(value) = values.member(&number.to_string()) else { continue };
        answers.string(
            &read_display_text_member(question, "question").unwrap_or_default(),
            &chosen_labels(question, value),
        );
    }
    let mut updated = ObjectWriter::default();
    for member in arguments.members().filter(|member| member.name != "answers") {
        updated.raw(&unescape(member.name).unwrap_or_default(), member.value.text.as_bytes());
    }
    updated.raw("answers", &answers.finish());
    updated.finish()
}

/// Returns the labels of the options that a field's `value` chooses, or the text that the user has typed.
pub(super) fn chosen_labels(question: Value<'_>, value: Value<'_>) -> String {
    let label = |item: Value<'_>| {
        let text = string_value_lossy(item);
        let mut options = array_elements(question, "options").zip(1_usize..);
        let chosen = options.find(|(_, number)| option_id(*number) == text);
        chosen.and_then(|(option, _)| option_label(option)).unwrap_or_else(|| text.into_owned())
    };
    let labels: Vec<String> =
        if value.kind == Kind::Array { value.elements().map(label).collect() } else { vec![label(value)] };
    labels.join(", ")
}
