package server

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// sharedSetting is a setting that every member should have alike. A member that joins gets the cluster's data, but none
// of its settings.
type sharedSetting struct {
	name        string
	severity    string // a notice where a difference may be meant
	consequence string
}

// machineRootsSetting has a digest as its value. A member without one lacks "x509pop", which is reported.
const machineRootsSetting = "x509pop.ca_file"

var sharedSettings = []sharedSetting{
	{"ca.upstream", checks.Warning, "Which CA signs the next authority depends on which member is the leader"},
	{"ca.key", checks.Warning, "Every member needs the authority's key to renew its issuing certificate"},
	{"ca.name_constraint", checks.Warning, "Whether the next authority has the constraint depends on which member " +
		"is the leader"},
	{"ca.rotation", checks.Warning, "Whether authorities are rotated on schedule depends on which member is the " +
		"leader"},
	{"ca.jwt_algorithm", checks.Warning, "The algorithm of the next JWT key depends on which member is the leader"},
	{"x509_hashed_subject", checks.Warning, "Whether an SVID has a subject depends on which member signs it"},
	{"max_secret_ttl", checks.Warning, "How long a new secret may last depends on which member receives it"},
	{"audit.syslog", checks.Warning, "A member without this setting sends no audit records to the collector"},
	{"x509pop", checks.Warning, "A member without this setting cannot attest machines by certificate"},
	{machineRootsSetting, checks.Warning, "Whether a machine can attest depends on which members it reaches"},
	{"tpm", checks.Warning, "A member without this setting cannot attest machines by TPM"},
	{"drafts.wit", checks.Warning, "A member without this setting issues no WIT-SVIDs"},
	{"oidc.issuer", checks.Notice, "OIDC consumers reject JWT-SVIDs that have a different issuer"},
	{"jwt_issuer", checks.Warning, "Whether a service accepts a JWT-SVID depends on which member signs it"},
	{"public", checks.Notice, "Federated trust domains cannot fetch the bundle from a member without this setting"},
	{"acme_server", checks.Notice, "ACME clients cannot renew at a member without this setting"},
	{"vault_api", checks.Notice, "Vault clients cannot use a member without this setting"},
	{vaultlogin.AudiencesSetting, checks.Warning, vaultLoginsDiffer},
	{vaultlogin.AccountTokensSetting, checks.Warning, vaultLoginsDiffer},
	{vaultlogin.ProvidersSetting, checks.Warning, vaultLoginsDiffer},
	{"vault_api.kv_mounts", checks.Warning, "Which secret a Vault client reads depends on which member it reaches"},
	{"x509_ttl", checks.Warning, "How long an X.509-SVID lasts depends on which member signs it"},
	{"jwt_ttl", checks.Warning, "How long a JWT-SVID lasts depends on which member signs it"},
	{"ca.ttl", checks.Notice, "How long the next authority lasts depends on which member is the leader"},
	{"vault_api.token_ttl", checks.Warning, vaultTokensDiffer},
	{"vault_api.token_max_ttl", checks.Warning, vaultTokensDiffer},
}

const vaultTokensDiffer = "How long a Vault client's token lasts depends on which member it reaches"

const vaultLoginsDiffer = "Whether a Vault client is accepted depends on which member it reaches"

// examineSettings compares the members' shared settings.
func examineSettings(_ context.Context, x *checks.Report) {
	ids := slices.DeleteFunc(slices.Sorted(maps.Keys(x.Infos)), func(id string) bool {
		return x.Infos[id].Settings == nil
	})
	for _, s := range sharedSettings {
		value := func(id string) string { return x.Infos[id].Settings[s.name] }
		shown := func(id string) string { return cmp.Or(rpc.ShortText(value(id)), "not set") }
		// The model is a member that has the setting, because the usual mistake is to leave it out.
		model := slices.IndexFunc(ids, func(id string) bool { return value(id) != "" })
		if model < 0 {
			continue
		}
		for _, id := range ids {
			unknown := s.name == machineRootsSetting && value(id) == ""
			portClosed := strings.HasPrefix(s.name, "vault_api.") && x.Infos[id].Settings["vault_api"] == ""
			if value(id) != value(ids[model]) && !unknown && !portClosed {
				x.Put(finding.Finding{
					Severity: s.severity,
					Subject:  place.Member(id),
					Problem: fmt.Sprintf("the setting %s is %s on this member, but %s on %s. %s",
						s.name, shown(id), shown(ids[model]), ids[model], s.consequence),
					Remedy: "give every member the same " + s.name + ", and restart those that change, one at a time",
				})
			}
		}
	}
}
