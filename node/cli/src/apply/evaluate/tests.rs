use super::*;

const TEMPLATE: &str = r#"
Transform: AWS::LanguageExtensions
Parameters:
  Team: {Type: String, Default: infra}
  Hosts: {Type: CommaDelimitedList, Default: "quay.io,ghcr.io"}
Mappings:
  Regions:
    eu-west-1: {Short: ew1, Many: [a, b]}
Conditions:
  InEurope: !Equals [!Ref AWS::Region, eu-west-1]
  Elsewhere: !Not [!Condition InEurope]
  Either: !Or [!Condition InEurope, !Condition Elsewhere]
  Both: !And [!Condition InEurope, !Condition Elsewhere]
  One: !Equals [1, '1']
  Listed: !Contains [!Ref Hosts, quay.io]
  Round: !Condition Trip
  Trip: !Not [!Condition Round]
Resources:
  Repository: {Type: AWS::ECR::Repository}
  Secret: {Type: AWS::SecretsManager::Secret}
  Gone: {Type: AWS::ECR::Repository}
Outputs:
  Uri: {Value: !GetAtt Repository.RepositoryUri, Export: {Name: !Sub '${AWS::StackName}:uri'}}
  Never: {Value: !Ref Gone, Condition: Both}
"#;

fn with_scope<T>(ask: impl FnOnce(&Scope<'_>) -> T) -> T {
    let template = Template::parse(TEMPLATE).unwrap();
    let known = |known: &[(&str, &str)]| known.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    let repository = ResourceAttributes {
        known: known(&[("Ref", "team/app"), ("Arn", "arn:r"), ("RepositoryUri", "host/team/app")]),
        names: &["Ref", "Arn", "RepositoryUri"],
    };
    let context =
        DeployContext { account: "012345678901".into(), region: "eu-west-1".into(), parameters: BTreeMap::new() };
    ask(&Scope {
        context: &context,
        stack: "cache",
        template: &template,
        resources: [
            ("Repository".to_owned(), repository),
            ("Secret".to_owned(), ResourceAttributes { known: Attributes::new(), names: &["Ref"] }),
        ]
        .into(),
        imports: &[("other:x".to_owned(), json!("imported"))].into(),
        state: EvaluationState::default(),
    })
}

fn evaluate(yaml: &str) -> Evaluated {
    let expression = super::super::short_form::expand(&crate::files::yaml::parse(yaml).unwrap()[0]).unwrap();
    with_scope(|scope| scope.value(&expression))
}

#[test]
fn intrinsic_functions_are_evaluated() {
    for (yaml, value) in [
        ("!Ref Team", json!("infra")),
        ("!Ref Hosts", json!(["quay.io", "ghcr.io"])),
        ("!Ref AWS::AccountId", json!("012345678901")),
        ("!Ref Repository", json!("team/app")),
        ("!GetAtt Repository.Arn", json!("arn:r")),
        ("Fn::GetAtt: [Repository, !Sub Arn]", json!("arn:r")),
        ("!Sub 'arn:${AWS::Partition}:iam::${AWS::AccountId}:root'", json!("arn:aws:iam::012345678901:root")),
        ("!Sub ['${A}/${Repository.RepositoryUri}/${!B}/$C', {A: !Ref Team}]", json!("infra/host/team/app/${B}/$C")),
        ("!Sub '${! a }${!b${Team}}'", json!("${ a }${binfra}")),
        ("!Split ['|', 'a||c|']", json!(["a", "", "c", ""])),
        ("!Sub 'a ${'", json!("a ${")),
        ("!Join ['-', [a, !Ref Team, 5]]", json!("a-infra-5")),
        ("!Join ['+', !Ref Hosts]", json!("quay.io+ghcr.io")),
        ("!Select [1, !Split ['.', a.b.c]]", json!("b")),
        ("!Select ['0', [x]]", json!("x")),
        ("!If [InEurope, yes, no]", json!("yes")),
        ("!If [Elsewhere, yes, no]", json!("no")),
        ("!If [Either, !If [Both, a, b], c]", json!("b")),
        ("!If [One, !If [Listed, a, b], c]", json!("a")),
        ("!FindInMap [Regions, !Ref AWS::Region, Short]", json!("ew1")),
        ("Fn::FindInMap: [Regions, x, y, {DefaultValue: z}]", json!("z")),
        ("!ImportValue other:x", json!("imported")),
        ("!Base64 hi", json!("aGk=")),
        ("!Length [1, 2]", json!(2)),
        ("!ToJsonString {a: !Ref Team}", json!(r#"{"a":"infra"}"#)),
        (
            "{a: !Ref AWS::NoValue, b: [!Ref AWS::NoValue, 1], c: {Ref: x, d: 1}}",
            json!({"b": [1], "c": {"Ref": "x", "d": 1}}),
        ),
    ] {
        assert_eq!(evaluate(yaml).unwrap(), Some(value), "{yaml}");
    }
    assert_eq!(evaluate("!Ref AWS::NoValue").unwrap(), None);
}

#[test]
fn unknown_values_propagate_through_functions() {
    for yaml in [
        "!Ref Secret",
        "!Sub 'a ${Secret} b'",
        "!Join ['', [a, !Ref Secret]]",
        "!Select [5, !Split [':', !Ref Secret]]",
        "!Join [':', !Split [':', !Ref Secret]]",
        "!Base64 {Ref: Secret}",
        "Fn::Length: !Split [':', !Ref Secret]",
        "{a: [!Ref Secret]}",
    ] {
        assert!(!is_known(&evaluate(yaml).unwrap().unwrap()), "{yaml}");
    }
    let text = evaluate("!Sub 'a ${Secret} b'").unwrap().unwrap();
    assert_eq!(describe_placeholders(text.as_str().unwrap()), "a (known after apply) b");
}

#[test]
fn invalid_expressions_get_specific_errors() {
    for (yaml, expected) in [
        ("!Ref Nothing", "'Nothing' is neither a parameter nor a resource"),
        ("!Ref Gone", "'Gone' is not created"),
        ("!GetAtt Repository.Colour", "has no attribute Colour"),
        ("!GetAtt [a]", "takes a resource and its attribute"),
        ("!GetAtt Repository.Ref", "has no attribute Ref"),
        ("!Join ['', [a, [b]]]", "Fn::Join takes strings"),
        ("!Base64 [a]", "Fn::Base64 takes strings"),
        ("!Sub ['${Team}', x]", "a map of variables"),
        ("!Split ['', a]", "not empty"),
        ("!Select [0, [!Ref AWS::NoValue, a]]", "without null values"),
        ("!FindInMap [Typo, x, y, {DefaultValue: z}]", "Typo.x.y"),
        ("!FindInMap [Regions, !Ref Secret, y, {DefaultValue: z}]", "does not exist yet"),
        ("!GetAZs ''", "Fn::GetAZs is not supported"),
        ("!Join [a]", "Fn::Join with 1 argument"),
        ("!Select [9, [a]]", "an index within the list"),
        ("!If [Nothing, a, b]", "no condition 'Nothing'"),
        ("!If [Round, a, b]", "depends on itself"),
        ("!FindInMap [Regions, x, y]", "Regions.x.y"),
        ("!ImportValue nothing", "exports 'nothing'"),
        ("'{{resolve:ssm:/a}}'", "dynamic references"),
    ] {
        let error = evaluate(yaml).unwrap_err().to_string();
        assert!(error.contains(expected), "{yaml}: {error}");
    }
}

#[test]
fn outputs_and_exports_are_evaluated() {
    with_scope(|scope| {
        assert_eq!(scope.outputs().unwrap(), [("Uri".to_owned(), "host/team/app".to_owned())].into());
        assert_eq!(
            scope.exports().unwrap(),
            ["cache/Uri", "cache:uri"].map(|name| (name.to_owned(), json!("host/team/app"))).into()
        );
    });
}

#[test]
fn nested_references_are_found() {
    let value = json!({"a": [{"Fn::Sub": ["${B.Arn}/${C}", {"C": {"Ref": "D"}}]}, {"Fn::GetAtt": "E.Arn"}],
        "f": {"Fn::GetAtt": ["G", "Arn"]}});
    let mut found = BTreeSet::new();
    references(&value, &mut found);
    assert_eq!(found, ["B", "D", "E", "G"].into());
}
