//! The configuration sections of the reference.
//!
//! Keys and their descriptions are read from the source of the config structs. Defaults are what serde fills
//! in when it reads a file that has only the required keys.

use csnap_agent::NodeConfig;
use csnap_agent::etcd::EtcdConfig;
use csnap_lockd::shell::LockdConfig;
use csnap_store::shell::StoreConfig;
use csnap_transport::TlsConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use syn::{Attribute, Expr, ExprLit, Item, Lit, Type};

use super::markdown::{paragraphs, sentence, table};

/// The files that define the config structs and the enums of their values.
const SOURCES: &[&str] = &[
    include_str!("../../../base/control/src/node.rs"),
    include_str!("../../../lockd/src/shell/config.rs"),
    include_str!("../../../base/control/src/store/config.rs"),
    include_str!("../../../base/transport/src/config.rs"),
];

pub(super) fn sections() -> String {
    let parse = |source| syn::parse_file(source).expect("the source compiles").items;
    let items: Vec<_> = SOURCES.iter().copied().flat_map(parse).collect();
    let node = "node = 'n'\npool = '/'\nagent_sock = '/'\nstate = '/'\nnbd_unix = '/'";
    let sections = [
        section::<NodeConfig>(&items, "agent.toml", node),
        section::<EtcdConfig>(&items, "The `[etcd]` table", "endpoints = []\nprefix = ''"),
        section::<LockdConfig>(&items, "lockd.toml", "node = 'n'\ndir = '/'\nlisten = []"),
        section::<StoreConfig>(&items, "store.toml", "node = 'n'\ndir = '/'\nreplicas = {}"),
        section::<TlsConfig>(&items, "The `[tls]` and `[nbd_tls]` tables", "ca = ''\ncert = ''\nkey = ''"),
    ];
    format!("{}\n", sections.concat().trim_end())
}

/// The keys of `T`. `minimal` is a file with exactly the required ones.
fn section<T: Serialize + DeserializeOwned>(items: &[Item], title: &str, minimal: &str) -> String {
    let name = std::any::type_name::<T>().rsplit("::").next().expect("a type has a name");
    let definition = items.iter().find_map(|item| match item {
        Item::Struct(definition) if definition.ident == name => Some(definition),
        _ => None,
    });
    let definition = definition.expect("the struct is in SOURCES");
    let required: toml::Table = toml::from_str(minimal).expect("valid TOML");
    let config: T = toml::from_str(minimal).expect("every required key is given");
    let defaults = toml::Table::try_from(config).expect("a configuration is a table");
    let row = |field: &syn::Field| {
        let key = field.ident.as_ref().expect("fields have names").to_string();
        let Type::Path(kind) = &field.ty else { panic!("the type of {key} is not a path") };
        let default = match defaults.get(&key) {
            _ if required.contains_key(&key) => "required".to_owned(),
            Some(value) => format!("`{value}`"),
            // serde skips these when they are false.
            None if kind.path.is_ident("bool") => "`false`".to_owned(),
            None => "none".to_owned(),
        };
        [format!("`{key}`"), default, sentence(&doc(&field.attrs)) + &values(items, &kind.path)]
    };
    let rows: Vec<_> = definition.fields.iter().map(row).collect();
    format!("### {title}\n\n{}{}", paragraphs(&doc(&definition.attrs)), table("Key", &rows))
}

/// A line for each documented value, if the type is an enum. Every enum of a configuration is written in kebab case.
fn values(items: &[Item], kind: &syn::Path) -> String {
    let variants = items.iter().filter_map(|item| match item {
        Item::Enum(definition) if kind.is_ident(&definition.ident) => Some(&definition.variants),
        _ => None,
    });
    let line = |variant: &syn::Variant| {
        let dashed = |c: char| if c.is_uppercase() { format!("-{}", c.to_lowercase()) } else { c.into() };
        let name: String = variant.ident.to_string().chars().map(dashed).collect();
        format!("<br>`\"{}\"`: {}", name.trim_start_matches('-'), sentence(&doc(&variant.attrs)))
    };
    variants.flatten().filter(|variant| !doc(&variant.attrs).is_empty()).map(line).collect()
}

/// The text of a doc comment.
fn doc(attributes: &[Attribute]) -> String {
    let line = |attribute: &Attribute| match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) => Some(text.value()),
        _ => None,
    };
    let lines = attributes.iter().filter(|attribute| attribute.path().is_ident("doc")).filter_map(line);
    lines.collect::<Vec<_>>().join("\n")
}
