package config

import (
	"errors"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/duration"
	"countersign.io/countersign/internal/parse/typed"
)

// spell returns the usual spelling of a setting's text. It returns text that it does not recognise unchanged, for Check
// to refuse. The paths below folders are those of countersign-agent files.
func spell(path, s string) string {
	choose := func(choices ...string) string {
		if c, err := typed.Choice(s, choices...); err == nil {
			return c
		}
		return s
	}
	switch withoutIndexes(path) {
	case "trust_domain", "folders.files.trust_domain":
		return typed.TrustDomain(s)
	case "admin.ids.id", "folders.identity": // the one must be of the own trust domain, and the other selects an SVID
		return typed.ID(s)
	case "drafts.broker.allow", "kubernetes.mesh.metrics_readers", "metrics_readers":
		return typed.WholeID(s)
	case "admin.ids.role", "log.format", "ca.rotation", "ca_pin", "public.tls.acme.hosts",
		"kubernetes.bundle.cluster_trust_bundle", "folders.layout", "folders.when_ended", "folders.files.format",
		"folders.files.holds", "folders.files.key_form", "attest.kube.cluster", "kubernetes.cluster":
		return typed.Word(s)
	case "log.level":
		if level, err := typed.Level(s); err == nil {
			return level
		}
	case "ca.jwt_algorithm":
		return choose("ES256", "ES384", "ML-DSA-65", "RS256")
	case "ca.algorithm":
		return choose("ec-p256", "ec-p384", "ml-dsa-65")
	case "attest.cloud.platform":
		return choose("aws", "gcp", "azure")
	case "key_type":
		return choose(identity.WorkloadAlgorithms()...)
	case "kubernetes.mesh.pull_policy", "pull_policy":
		return choose("Always", "IfNotPresent", "Never")
	case "state_dir", "key_file":
		return choose("none")
	case "kubernetes.kubeconfig":
		return choose("in-cluster")
	}
	return s
}

// withoutIndexes turns a[0].b into a.b.
func withoutIndexes(path string) string {
	list, item, ok := strings.Cut(path, "[")
	if !ok {
		return path
	}
	_, rest, _ := strings.Cut(item, "]")
	return list + withoutIndexes(rest)
}

// isWordList reports whether the items of a list can contain no comma or space, so that text can be split at them.
func isWordList(path string) bool {
	switch withoutIndexes(path) {
	case "servers", "cluster.peers", "ca.upstream.countersign.servers", "public.tls.acme.hosts", "drafts.broker.allow",
		"kubernetes.agent_accounts", "kubernetes.mesh.pull_secrets", "kubernetes.mesh.metrics_readers",
		"folders.files.holds", "shared_addresses", "vault_api.kube_account_tokens", "vault_api.providers":
		return true
	}
	return false
}

func isSize(path string) bool {
	return path == "audit.file.max_size" || path == "audit.file.keep_bytes" || path == "audit.file.reserve"
}

// takesAnyNumber reports whether a setting takes all that the YAML library makes a whole number of, such as 010 (8) and
// 7.5 (7). Files in use may rely on that, and must go on starting a member.
func takesAnyNumber(path string) bool {
	return path == "version" || path == "backup.keep" || isSize(path)
}

func durationOf(n *yaml.Node, path string) (time.Duration, error) {
	mayBeNever := path == "cluster.remove_dead_after" || path == "cluster.forget_agents_after"
	switch {
	case mayBeNever && typed.Word(n.Value) == "never":
		return -time.Second, nil
	case mayBeNever && n.ShortTag() == "!!int" && (n.Value == "0" || n.Value == "-1"):
		return 0, errors.New("expected \"never\", or a duration such as 30d")
	case n.ShortTag() == "!!int" && n.Value == "0": // it would select the default
		return 0, errors.New("0 does not disable this setting. Use a duration such as 1h, or remove the line to get " +
			"the default")
	}
	return duration.Parse(n.Value)
}
