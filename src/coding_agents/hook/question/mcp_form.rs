//! Builds a form from the schema that an MCP server asks the user to fill in.
//!
//! A relay delivers ids to every consumer, and a choice's value can be content. Choices therefore get numbered ids, and
//! so does a field whose name masking would change. Only the waiting hook knows all that they stand for.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Map, Number};

use super::text::QuestionText;
use super::{AgentQuestion, FormChoice, FormField, array_elements, number_equal_names, option_id};
use crate::client::event_attributes::{attribute_text, string_value_lossy};
use crate::coding_agents::hook::event_mapping::{HookInput, read_display_text_member, read_text_member};
use crate::coding_agents::hook::redaction::{has_mask, is_secret_name};
use crate::relay::event::Capture;
use crate::wire::json::{Kind, ObjectWriter, Value, array, quoted, unescape};

/// The keywords of JSON Schema that limit the size of a value, and the members of a field that carry them.
const SIZE_LIMITS: [(&str, &str); 4] =
    [("minLength", "min_length"), ("maxLength", "max_length"), ("minItems", "min_items"), ("maxItems", "max_items")];
const TEXT_FORMATS: [&str; 4] = ["email", "uri", "date", "date-time"];
/// The keywords that a field's label quotes. The MCP server applies them.
const QUOTED_KEYWORDS: [&str; 4] = ["pattern", "multipleOf", "exclusiveMinimum", "exclusiveMaximum"];

const EQUAL_CHOICES: &str = "masking makes some of the form's choices look the same";

const FORM_OPTIONS: &str = r#"[{"id":"deny","label":"Decline"}]"#;
/// The options of a form without fields.
const CONFIRMATION_OPTIONS: &str = r#"[{"id":"accept","label":"Accept"},{"id":"deny","label":"Decline"}]"#;

/// The values that an answer may give in place of a choice's id, with those ids, by the id of their field.
pub(crate) type ChoiceAliases = BTreeMap<String, BTreeMap<String, String>>;

/// What the ids of a field and its choices stand for. The names and values must never be published or stored.
pub(crate) struct McpField {
    id: String,
    name: String,
    choices: Vec<McpChoice>,
    /// See [`has_equal_masked_choices`].
    is_ambiguous: bool,
}

struct McpChoice {
    id: String,
    value: String,
    /// Whether masking would change the value.
    is_masked: bool,
}

/// Returns the aliases of a form's choices. A masked value is none, because accepting it would confirm a guess.
pub(crate) fn choice_aliases(fields: &[McpField]) -> ChoiceAliases {
    let aliases = |field: &McpField| {
        let plain = field.choices.iter().filter(|choice| !choice.is_masked);
        (field.id.clone(), plain.map(|choice| (choice.value.clone(), choice.id.clone())).collect())
    };
    fields.iter().map(aliases).collect()
}

/// Returns the JSON object that the MCP server receives for the `values` of a valid answer.
pub(crate) fn content_for_server(fields: &[McpField], values: Option<Value<'_>>) -> Vec<u8> {
    let mut content = ObjectWriter::default();
    for field in fields {
        let original = |item: Value<'_>| match field.choices.iter().find(|choice| choice.id == attribute_text(item)) {
            Some(choice) => quoted(&choice.value),
            None => item.text.as_bytes().to_vec(),
        };
        match values.and_then(|values| values.member(&field.id)) {
            Some(list) if list.kind == Kind::Array => content.raw(&field.name, &array(list.elements().map(original))),
            Some(value) => content.raw(&field.name, &original(value)),
            None => {}
        }
    }
    content.finish()
}

pub(super) fn elicitation_form(input: &HookInput<'_>, mut text: QuestionText<'_>) -> AgentQuestion {
    let schema =
        input.root.non_null_member("requested_schema").or_else(|| input.root.non_null_member("requestedSchema"));
    let opens_url = input.identifier_member("mode").as_deref() == Some("url");
    let (fields, mcp_fields) = schema.filter(|_| !opens_url).and_then(|schema| form_fields(schema, &mut text)).unzip();

    let count = fields.as_ref().map_or(0, Vec::len);
    let mut prompt =
        input.text_member("message").and_then(|message| text.filter_prose(&message)).unwrap_or_else(|| {
            format!("{} requests input ({count} field{})", input.agent.name(), if count == 1 { "" } else { "s" })
        });
    prompt.extend(schema.and_then(|schema| description_lines(schema, &mut text)));

    let server = input.identifier_member("mcp_server_name");
    if mcp_fields.iter().flatten().any(|field: &McpField| field.is_ambiguous) {
        return AgentQuestion::new(input, &text, "input", server, Some(prompt.into()), None)
            .into_terminal_only(EQUAL_CHOICES);
    }

    let mut question = AgentQuestion::new_form_question(input, &text, server, prompt, fields);
    if question.terminal_only.is_none() {
        let options = if count == 0 { CONFIRMATION_OPTIONS } else { FORM_OPTIONS };
        question.event.data = question.event.payload_with_member("options", options);
        question.mcp_fields = mcp_fields.unwrap_or_default();
    }
    question
}

/// Returns whether two choices have the same masked name and description, so that the user could only guess.
fn has_equal_masked_choices(choices: &[FormChoice]) -> bool {
    let mut labels = HashSet::new();
    choices.iter().any(|choice| has_mask(&choice.label) && !labels.insert(&choice.label))
}

/// Returns the fields of a schema, or `None` if it is not a flat form.
fn form_fields(schema: Value<'_>, text: &mut QuestionText<'_>) -> Option<(Vec<FormField>, Vec<McpField>)> {
    let Some(properties) = schema.member("properties").filter(|properties| properties.kind == Kind::Object) else {
        let asks_nothing = read_text_member(schema, "type").as_deref() == Some("object")
            && schema.members().all(|member| ["type", "title", "description", "$schema"].contains(&member.name));
        return asks_nothing.then(Default::default);
    };
    let names = properties.members().map(|property| Some(unescape(property.name).ok()?.into_owned()));
    let names: Vec<String> = names.collect::<Option<_>>()?;
    let taken: HashSet<_> = names.iter().map(String::as_str).collect();

    let fields = names.iter().zip(properties.members()).zip(1_usize..).map(|((name, property), number)| {
        let id = if text.content_filter().is_changed_by_masking(name) {
            // The id decides whether a typed answer is masked.
            unused_id(format!("field-{number}{}", if is_secret_name(name) { "-secret" } else { "" }), &taken)
        } else {
            name.clone()
        };
        let required = array_elements(schema, "required").any(|required| attribute_text(required) == *name);
        form_field(id, name, required, property.value, text)
    });
    fields.collect()
}

/// Extends an id until it differs from the names or values that are `taken`, which an answer can give as well.
fn unused_id(mut id: String, taken: &HashSet<&str>) -> String {
    while taken.contains(id.as_str()) {
        id.push('_');
    }
    id
}

/// Returns a schema's description after a line break, if the capture level allows it.
fn description_lines(schema: Value<'_>, text: &mut QuestionText<'_>) -> Option<String> {
    let description = read_display_text_member(schema, "description")?;
    Some(format!("\n{}", text.filter_prose(&description)?))
}

/// Returns the choices that a schema lists, or `None` if a value is not a string.
fn form_choices(schema: Value<'_>, text: &mut QuestionText<'_>) -> Option<(Vec<FormChoice>, Vec<McpChoice>)> {
    let mut names = array_elements(schema, "enumNames").map(|name| string_value_lossy(name).into_owned());
    let plain = array_elements(schema, "enum").map(|value| (Some(value), names.next(), None));
    let titled = array_elements(schema, "oneOf").chain(array_elements(schema, "anyOf")).map(|one| {
        (one.member("const"), read_display_text_member(one, "title"), read_display_text_member(one, "description"))
    });
    let listed = plain.chain(titled).map(|(value, title, description)| Some((value?.string()?, title, description)));
    let listed: Vec<_> = listed.collect::<Option<_>>()?;
    let taken: HashSet<_> = listed.iter().map(|(value, ..)| &**value).collect();

    let choices = listed.iter().zip(1_usize..).map(|((value, title, description), number)| {
        let id = unused_id(option_id(number), &taken);
        let name = title.as_deref().into_iter().chain([&**value]).find(|name| !name.trim().is_empty());
        let choice = FormChoice::new(text, id.clone(), Some(name.unwrap_or("(empty)").into()), description.clone());
        let is_masked = text.content_filter().is_changed_by_masking(value);
        (choice, McpChoice { id, value: value.to_string(), is_masked })
    });
    Some(choices.unzip())
}

fn form_field(
    id: String,
    name: &str,
    required: bool,
    property: Value<'_>,
    text: &mut QuestionText<'_>,
) -> Option<(FormField, McpField)> {
    let kind = read_text_member(property, "type").unwrap_or_else(|| "string".to_owned());
    let (multi, integer) = (kind == "array", kind == "integer");
    let (mut choices, originals) = form_choices(if multi { property.member("items")? } else { property }, text)?;
    let is_ambiguous = has_equal_masked_choices(&choices);
    number_equal_names(choices.iter_mut().map(|choice| &mut choice.label));

    let kind = match kind.as_str() {
        _ if !choices.is_empty() => "select",
        "integer" | "number" => "number",
        "boolean" => "boolean",
        "string" => "string",
        _ => return None,
    };

    let title = read_display_text_member(property, "title").unwrap_or_else(|| name.to_owned());
    let mut label = text.filter_label(Some(title), &id);
    label.extend(description_lines(property, text));
    if text.content_filter().level >= Capture::Redacted {
        // The default of a text or a number can be a secret that no rule recognizes, such as a PIN.
        let show = |value: Value<'_>| match value.kind {
            Kind::True | Kind::False if kind == "boolean" => Some(value.text.to_owned()),
            _ => {
                let value = value.string()?;
                Some(choices[originals.iter().position(|choice| choice.value == value)?].name().to_owned())
            }
        };
        let defaults = property.member("default").into_iter().chain(array_elements(property, "default"));
        let defaults = Vec::from_iter(defaults.filter_map(show));
        label.extend((!defaults.is_empty()).then(|| format!("\ndefault: {}", defaults.join(", "))));
        label.extend(QUOTED_KEYWORDS.into_iter().filter_map(|name| {
            Some(format!("\n{name}: {}", text.format_argument(property, name, property.non_null_member(name)?)))
        }));
    }

    let limit = |name: &str| property.member(name)?.text.parse::<Number>().ok();
    let sizes = SIZE_LIMITS.into_iter().filter_map(|(keyword, name)| Some((name.to_owned(), limit(keyword)?.into())));
    let mut constraints: Map<_, _> = sizes.collect();
    let format = read_text_member(property, "format").filter(|format| TEXT_FORMATS.contains(&format.as_str()));
    constraints.extend(format.map(|format| ("format".to_owned(), format.into())));
    constraints.extend(property.non_null_member("pattern").map(|_| ("single_line".to_owned(), true.into())));

    let original = McpField { id: id.clone(), name: name.to_owned(), choices: originals, is_ambiguous };
    let (min, max, kind) = (limit("minimum"), limit("maximum"), kind.to_owned());
    let field =
        FormField { id, kind, label, required, multi, choices, min, max, integer, constraints, ..FormField::default() };
    Some((field, original))
}
