package vaultimport

import (
	"errors"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/internal/parse/hclfile"
)

// policy is one of Vault's ACL policies.
type policy struct {
	rules []rule
	err   error // why the policy cannot be read
	used  bool  // an imported role has it
}

// rule is one path block of a policy.
type rule struct {
	path         string
	capabilities []string
	condition    string // a setting that restricts the requests, such as required_parameters
	policy       string // the name of the policy that has it
}

// denies reports whether the rule overrides all others for the same path. We cannot enforce a condition, so a rule
// with one counts as a deny.
func (r rule) denies() bool { return r.condition != "" || slices.Contains(r.capabilities, "deny") }

func (r rule) allows(capability string) bool {
	return !r.denies() && slices.Contains(r.capabilities, capability)
}

// writes returns the rule's capabilities other than read and list.
func (r rule) writes() []string {
	return slices.DeleteFunc(slices.Clone(r.capabilities), func(c string) bool { return c == "read" || c == "list" })
}

// needsImport reports whether the rule allows something other than what Vault gives every token for its own upkeep.
func (r rule) needsImport() bool {
	ownToken := strings.HasPrefix(r.path, "auth/token/") && strings.HasSuffix(r.path, "-self")
	return !ownToken && !(shipped(r.policy) && builtIn(r.path)) && !slices.Contains(r.capabilities, "deny")
}

// shipped reports whether every Vault has a policy of this name.
func shipped(name string) bool {
	return name == "default" || name == "default-ceiling" || name == "root"
}

// shorthands are the capabilities for which the older setting "policy" stands.
var shorthands = map[string][]string{
	"deny":  {"deny"},
	"read":  {"read", "list"},
	"write": {"read", "list", "create", "update", "delete"},
	"sudo":  {"read", "list", "create", "update", "delete", "sudo"},
}

func parsePolicy(name, text string) (rules []rule, _ error) {
	if text == "" {
		return nil, errors.New("it has no text")
	}
	block, err := hclfile.ParseKeepingCase([]byte(text))
	if err != nil {
		return nil, err
	}

	top := importer.NewSection(block)
	for _, paths := range top.Sections("path") {
		for _, path := range paths.Keys() {
			for _, s := range paths.Sections(path) {
				rules = append(rules, parseRule(name, path, s))
			}
		}
	}

	top.Skip("name")
	for _, key := range top.Keys() {
		top.Fail(key, "unknown field")
	}
	return rules, top.Err()
}

func parseRule(policy, path string, s importer.Section) rule {
	r := rule{path: strings.TrimPrefix(path, "/"), capabilities: s.Texts("capabilities"), policy: policy}
	r.capabilities = append(r.capabilities, shorthands[s.Text("policy")]...)
	if strings.Contains(path, "+*") {
		s.Fail("", "+* is not a valid wildcard")
	}

	s.Skip("comment", "subscribe_event_types")
	r.condition = strings.Join(s.Keys(), ", ")
	return r
}

var accountTemplate = regexp.MustCompile(
	`\{\{\s*identity\.entity\.aliases\.([\w-]+)\.metadata\.service_account_(name|namespace)\s*\}\}`)

// filledIn returns the rule for an account that logs in at the auth method with this accessor. Templates whose value
// is unknown stay in the path.
func (r rule) filledIn(accessor string, a account) rule {
	for _, match := range accountTemplate.FindAllStringSubmatch(r.path, -1) {
		value := a.name
		if match[2] == "namespace" {
			value = a.namespace
		}
		if match[1] == accessor && value != anyName {
			r.path = strings.ReplaceAll(r.path, match[0], value)
		}
	}
	return r
}

func (r rule) hasTemplate() bool { return strings.Contains(r.path, "{{") }

// pattern returns the paths to which the rule can apply. A template can stand for any text, also with slashes.
func (r rule) pattern() pattern {
	if before, _, found := strings.Cut(r.path, "{{"); found {
		return parsePattern(strings.TrimRight(before, "+*") + "*")
	}
	return parsePattern(r.path)
}
