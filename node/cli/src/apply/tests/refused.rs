//! Tests that a template either behaves as CloudFormation documents or is rejected before anything changes.

use super::World;

/// Builds a template with the extra `sections` and one secret whose text is `value`.
fn secret(sections: &str, value: &str) -> String {
    format!(
        "{sections}\nResources:\n  S:\n    Type: AWS::SecretsManager::Secret\n    Properties:\n      SecretString: {value}\n"
    )
}

async fn assert_refused(cases: &[(&str, &str, &str)]) {
    let context = World::new().await;
    for (sections, value, expected) in cases {
        let error = context.apply(&secret(sections, value), "").await.map(|report| report.text).unwrap_err().chain();
        assert!(error.contains(expected), "{sections:.200} {value:.200}: {error}");
        assert_eq!(context.changes(), [] as [&str; 0]);
    }
}

#[tokio::test]
async fn a_dynamic_reference_is_refused_however_it_is_put_together() {
    let cases = [
        ("", "!Sub '{{resolve:secretsmanager:${AWS::StackName}}}'"),
        ("", "!Sub ['{{${A}:ssm:a}}', {A: resolve}]"),
        ("", "!Join ['', ['{{', 'resolve', ':ssm:a}}']]"),
        ("", "!Base64 {'Fn::Join': [':', ['{{resolve', 'ssm:a}}']]}"),
        ("Parameters: {P: {Type: String, Default: '{{resolve:ssm:a}}'}}", "!Ref P"),
        ("Parameters: {P: {Type: CommaDelimitedList, Default: 'a,{{resolve:ssm:a}}'}}", "!Select [1, !Ref P]"),
        ("Mappings: {M: {a: {b: '{{resolve:ssm:a}}'}}}", "!FindInMap [M, a, b]"),
        ("Outputs: {O: {Value: !Sub '{{resolve:ssm:a}}'}}", "a"),
    ];
    assert_refused(&cases.map(|(sections, value)| (sections, value, "dynamic references"))).await;
}

#[tokio::test]
async fn what_cloudformation_refuses_is_refused() {
    assert_refused(&[
        ("Parameters: {Unused: {Type: String}}", "a", "has no value"),
        ("Parameters: {Unused: {Type: String, Default: A, AllowedPattern: '[a-z]'}}", "a", "match the pattern"),
        ("Parameters: {P: {Type: String, Default: a, AllowedValue: [b]}}", "a", "AllowedValue"),
        ("Parameters: {S: {Type: String, Default: a}}", "a", "both a parameter and a resource"),
        ("Parameters: {P: {Type: CommaDelimitedList, Default: a}}", "!Sub '${P}'", "Fn::Sub takes strings"),
        ("Mappings: {M: {a: {b: !Ref AWS::Region}}}", "!FindInMap [M, a, b]", "mappings"),
        ("Conditions: {C: 'true'}", "a", "one function"),
        ("Conditions: {C: !And [true]}", "a", "Fn::And with 1 argument"),
        ("Conditions: {C: !Or [true, !Condition Typo]}", "a", "no condition 'Typo'"),
        ("Conditions: {C: !Equals [!Ref S, a]}", "a", "the resource 'S' in a condition"),
        ("Conditions: {C: !Equals [!If [C, a, b], a]}", "a", "depends on itself"),
        ("Rules: {R: {Assertions: [{Assert: !EachMemberIn [[a, c], [a, b]], AssertDescription: no c}]}}", "a", "no c"),
        ("Outputs: {O: {Value: !Ref Typo}}", "a", "'Typo' is neither a parameter"),
        ("Outputs: {A: {Value: a, Export: {Name: x}}, B: {Value: b, Export: {Name: x}}}", "a", "exported twice"),
        ("Outputs: {'Fn::ForEach::A': [X, [a], {}]}", "a", "Fn::ForEach::A is not supported"),
        ("", "!ToJsonString {a: b}", "AWS::LanguageExtensions"),
        ("", "{'Fn::Sub': a, b: c}", "Fn::Sub beside other keys"),
        ("", "!!binary aGk=", "!!binary is not supported"),
        ("", "a\n    DependsOn: Typo", "depends on 'Typo'"),
        ("", "a\n    DeletionPolicy: delete", "RetainExceptOnCreate"),
        ("", "a\n    Conditon: C", "Conditon"),
    ])
    .await;
}

#[tokio::test]
async fn a_small_template_cannot_expand_without_bound() {
    let large = "x".repeat(100_000);
    let parameter = format!("Parameters: {{P: {{Type: String, Default: {large}}}}}");
    let doubling = (0..30).fold("a".to_owned(), |inner, _| format!("!Sub ['${{A}}${{A}}', {{A: {inner}}}]"));
    let chain: String = (0..1000).map(|n| format!("\n  C{n}: !Not [!Condition C{}]", n + 1)).collect();
    assert_refused(&[
        (&format!("Description: &a {large}"), &format!("[{}]", "*a,".repeat(1000)), "aliases"),
        (&parameter, &format!("[{}]", "!Ref P,".repeat(1000)), "32 MiB"),
        (&parameter, "!Join [!Ref P, !Split [x, !Ref P]]", "32 MiB"),
        ("", &doubling, "32 MiB"),
        (&format!("Conditions:{chain}"), "a", "nested"),
    ])
    .await;
    // Each condition is evaluated once, not 2^40 times.
    let twice: String = (0..40).map(|n| format!("\n  C{n}: !And [!Condition C{0}, !Condition C{0}]", n + 1)).collect();
    World::new()
        .await
        .apply_ok(&secret(&format!("Conditions:{twice}\n  C40: true"), "!If [C0, a, b]"), "--dry-run")
        .await;
}

#[tokio::test]
async fn a_plan_hides_no_echo_values_and_aliases_keep_their_function() {
    let template = "Parameters: {P: {Type: String, NoEcho: true, Default: hunter2}}\nResources:\n  S:\n    \
                    Type: AWS::SecretsManager::Secret\n    Properties:\n      Description: !Sub 'is ${P}'\n      \
                    SecretString: &region !Ref AWS::Region\n      Tags: [{Key: region, Value: *region}]";
    let plan = World::new().await.apply_ok(template, "--dry-run").await;
    assert!(!plan.contains("hunter2") && plan.contains("Description   (sensitive)"), "{plan}");
    assert!(plan.contains(r#""Key":"region""#) && !plan.contains("AWS::Region"), "{plan}");
}

#[tokio::test]
async fn outputs_of_skipped_resources_are_left_out() {
    let outputs = "Outputs: {Queue: {Value: !GetAtt Q.Arn}, Stack: {Value: !Ref AWS::StackName}}";
    let template = secret(outputs, "a\n  Q: {Type: AWS::SQS::Queue}");
    let text = World::new().await.apply_ok(&template, "--ignore-unknown").await;
    assert!(text.contains("Stack") && !text.contains("Queue"), "{text}");
}
