package server

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/rpc"
)

// sharedSetting is a setting that every member should have alike. A member that joins gets the cluster's data, but none
// of its settings.
type sharedSetting struct {
	name        string
	severity    string // a notice where a difference may be meant
	consequence string
}

var sharedSettings = []sharedSetting{
	{"ca.upstream", checkup.Warning, "the leader decides where the next authority comes from"},
	{"ca.key", checkup.Warning, "every member needs the authority's key to renew its issuer"},
	{"ca.name_constraint", checkup.Warning, "the leader decides whether the next authority has the constraint"},
	{"ca.rotation", checkup.Warning, "the leader decides whether an authority is replaced"},
	{"ca.jwt_algorithm", checkup.Warning, "the leader decides the algorithm of the next JWT key"},
	{"audit.syslog", checkup.Warning, "the collector gets no records from a member without it"},
	{"x509pop", checkup.Warning, "a member without it admits no machine by its certificate"},
	{"tpm", checkup.Warning, "a member without it admits no machine by its TPM"},
	{"drafts.wit", checkup.Warning, "a member without it issues no WIT-SVIDs"},
	{"oidc.issuer", checkup.Notice, "OIDC consumers refuse the JWT-SVIDs that have another issuer"},
	{"public", checkup.Notice, "partners cannot fetch the bundle from a member without it"},
	{"acme_server", checkup.Notice, "ACME clients cannot renew at a member without it"},
	{"vault_api", checkup.Notice, "Vault's clients cannot use a member without it"},
}

// examineSettings compares the members' shared settings.
func examineSettings(_ context.Context, x *checkup.Report) {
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
			if value(id) != value(ids[model]) {
				x.Add(s.severity, "member "+id, fmt.Sprintf("%s is %s in its configuration, and %s on %s: %s",
					s.name, shown(id), shown(ids[model]), ids[model], s.consequence),
					"give every member the same "+s.name+", and restart those that change, one at a time")
			}
		}
	}
}
