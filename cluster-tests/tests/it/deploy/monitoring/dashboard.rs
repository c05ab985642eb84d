//! Reads the dashboard, and fills in its variables as Grafana does.

use serde_json::Value;

use super::prometheus::Prometheus;
use crate::project::docs::read;

pub struct Dashboard<'a> {
    prometheus: &'a Prometheus,
    json: Value,
    /// Each `$name` with its text.
    variables: Vec<(String, String)>,
}

pub struct Query {
    pub panel: String,
    pub expression: String,
    pub legend: String,
}

impl<'a> Dashboard<'a> {
    /// Opens the dashboard with the `chosen` values of some variables. The others select all that their queries offer.
    pub fn open(prometheus: &'a Prometheus, chosen: &[(&str, &str)]) -> Self {
        let json: Value = serde_json::from_str(&read("deploy/monitoring/dashboard.json")).unwrap();
        let variables = ["$__rate_interval", "$__range"].map(|name| (name.to_owned(), "1h".to_owned())).to_vec();
        let mut dashboard = Self { prometheus, json: json.clone(), variables };
        for variable in json["templating"]["list"].as_array().unwrap().iter().filter(|it| it["type"] == "query") {
            assert_eq!(variable["datasource"]["uid"], "${datasource}", "{variable}");
            let name = variable["name"].as_str().unwrap();
            let query = dashboard.fill_in(&variable["query"]);
            let arguments = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')')).unwrap();
            let (selector, label) = arguments.rsplit_once(", ").unwrap();
            let mut values = prometheus.label_values(selector, label);
            let choice = chosen.iter().find(|(chosen, _)| *chosen == name);
            values.retain(|value| choice.is_none_or(|(_, choice)| value == choice));
            assert!(values.len() == 1 || (values.len() > 1 && variable["includeAll"] == true), "{query}: {values:?}");
            let values: Vec<_> = values.iter().map(|value| value.replace('.', r"\\.")).collect();
            dashboard.variables.push((format!("${name}"), values.join("|")));
        }
        dashboard
    }

    fn fill_in(&self, text: &Value) -> String {
        let text = text.as_str().unwrap().to_owned();
        let text = self.variables.iter().fold(text, |text, (name, value)| text.replace(name, value));
        assert!(!text.contains('$'), "unknown variable: {text}");
        text
    }

    pub fn queries(&self) -> Vec<Query> {
        let mut queries = Vec::new();
        for panel in self.json["panels"].as_array().unwrap() {
            if panel["type"] == "row" {
                assert_eq!(panel["collapsed"], false, "a collapsed row hides its panels from this test");
                continue;
            }
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
            queries.extend(panel["targets"].as_array().unwrap().iter().map(|target| Query {
                panel: panel["title"].as_str().unwrap().to_owned(),
                expression: self.fill_in(&target["expr"]),
                legend: target["legendFormat"].as_str().unwrap().to_owned(),
            }));
        }
        queries
    }

    /// Returns the number that a panel's first query yields, if any.
    pub fn stat(&self, panel: &str) -> Option<f64> {
        let query = self.queries().into_iter().find(|query| query.panel == panel).unwrap();
        let result = self.prometheus.query(&query.expression);
        assert!(result.len() <= 1, "{panel}: {result:?}");
        result.first().map(|(_, value)| *value)
    }
}
