package secretfile

import (
	"cmp"
	"encoding/base64"
	"regexp"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/yamlfile"
)

var (
	kubeKind = regexp.MustCompile(`^[A-Z][A-Za-z0-9]*$`)
	// kubeName has no slash, so that a manifest cannot reach into the prefix of another namespace or Secret.
	kubeName = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)
)

var skippedTypes = map[string]string{
	"kubernetes.io/service-account-token": "it is a service account token, which belongs to its cluster",
	"helm.sh/release.v1":                  "it is a Helm release",
}

// manifests reads an object, or a list of them.
func (p *parser) manifests(n *yaml.Node) {
	kind, isList := strings.CutSuffix(text(field(n, "kind")), "List")
	items := field(n, "items")
	switch {
	case !isList || items == nil:
		p.manifest(n, "")
	case !p.mapping(n, "the list") || isNull(items):
	case items.Kind != yaml.SequenceNode:
		p.bad(items, "items must be a list")
	default:
		for _, item := range items.Content {
			p.manifest(item, kind)
		}
	}
}

// manifest reads one object. The items of a SecretList do not repeat their kind.
func (p *parser) manifest(n *yaml.Node, kind string) {
	if n = yamlfile.Resolve(n); p.budget < 0 || !p.mapping(n, "a manifest") {
		return
	}
	if own := text(field(n, "kind")); own != "" {
		kind = own
	}
	metadata := field(n, "metadata")
	switch {
	case len(kind) > 63, !kubeKind.MatchString(kind), strings.HasPrefix(kind, "SECRET"):
		p.bad(n, "the manifest has no valid kind (expected \"kind: Secret\")")
		return
	case kind != "Secret":
		p.skip(n, "a "+kind, "it is not a Secret")
		return
	case field(n, "sops") != nil:
		p.bad(n, "the Secret is encrypted with SOPS. Pipe it through \"sops decrypt\" first")
		return
	case isNull(metadata):
		p.bad(n, "the Secret has no metadata")
		return
	case !p.mapping(metadata, "metadata"):
		return
	}
	namespace, name := text(field(metadata, "namespace")), text(field(metadata, "name"))
	namespace = cmp.Or(namespace, p.Namespace)
	path := namespace + "/" + name
	switch why := skippedTypes[text(field(n, "type"))]; {
	case !isKubeName(name):
		p.bad(metadata, "the Secret has no valid metadata.name")
	case why != "":
		p.skip(n, "Secret "+name, why)
	case namespace == "": // policies go by it, so it is not guessed
		p.bad(metadata, "Secret %s has no namespace. Give one with --namespace", name)
	case !isKubeName(namespace):
		p.bad(metadata, "Secret %s has no valid namespace", name)
	default:
		p.values(n, path)
		p.noteDropped(n, path)
	}
}

// noteDropped reports the properties of a Kubernetes Secret that have no counterpart here.
func (p *parser) noteDropped(n *yaml.Node, path string) {
	var dropped []string
	for _, name := range []string{"labels", "annotations", "ownerReferences"} {
		if hasEntries(field(field(n, "metadata"), name)) {
			dropped = append(dropped, name)
		}
	}
	if kind := text(field(n, "type")); kind != "" && kind != "Opaque" {
		dropped = append(dropped, "type")
	}
	if flag := field(n, "immutable"); flag != nil && flag.Value == "true" {
		dropped = append(dropped, "immutable")
	}
	if len(dropped) > 0 {
		p.note(n, path, "not imported: "+strings.Join(dropped, ", "))
	}
}

// values reads data and stringData. As in Kubernetes, stringData wins.
func (p *parser) values(n *yaml.Node, path string) {
	for key := range pairs(n) {
		switch key.Value {
		case "apiVersion", "kind", "metadata", "type", "immutable", "data", "stringData":
		default: // a misspelt or badly indented field would silently lose values
			p.bad(key, "Secret %s has an unknown field on this line. Indent the Secret's keys under data or stringData",
				path)
		}
	}
	seen := map[string]bool{}
	for _, section := range []string{"stringData", "data"} {
		m := field(n, section)
		if isNull(m) || !p.mapping(m, section) {
			continue
		}
		for key, value := range pairs(m) {
			if seen[key.Value] {
				p.note(key, path, "stringData overrides this key of data")
			} else if p.spend(key, len(path)+len(value.Value)) {
				seen[key.Value] = true
				p.value(key, value, path, section == "data")
			}
		}
	}
	if len(seen) == 0 {
		p.skip(n, "Secret "+path, "it has no data")
	}
}

func (p *parser) value(key, n *yaml.Node, path string, encoded bool) {
	// A number counts as it was typed. A tag such as !vault means that the text is not the value.
	tagged := n.Style&yaml.TaggedStyle != 0 && n.Tag != "!!str"
	if n.Kind != yaml.ScalarNode || isNull(n) || tagged {
		p.bad(key, "a value of Secret %s is missing or is not text. Put the value in quotes", path)
		return
	}
	if !isKubeName(key.Value) {
		p.bad(key, "a key of Secret %s is not valid. Use only letters, digits, \".\", \"_\" and \"-\"", path)
		return
	}
	name, ok := p.name(key, path+"/"+key.Value)
	if !ok {
		return
	}
	value := []byte(n.Value)
	if encoded {
		var err error
		// Folded YAML turns the line breaks of wrapped base64 into spaces.
		if value, err = base64.StdEncoding.DecodeString(strings.Join(strings.Fields(n.Value), "")); err != nil {
			p.bad(key, "the value of %s is not base64. Encode it, or move it to stringData", name)
			return
		}
	}
	p.add(key, name, value, time.Time{})
}

func isKubeName(s string) bool { return len(s) <= 253 && kubeName.MatchString(s) }
