package server

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

func TestExamineBackupKeys(t *testing.T) {
	inData, elsewhere := peers.MemberInfo{BackupKeyInData: new(true)}, peers.MemberInfo{BackupKeyInData: new(false)}
	scheduled := peers.MemberInfo{BackupKeyInData: new(true), BackupEvery: 3600}
	sealFile := peers.MemberInfo{BackupKeyInData: new(false), BackupsUseSealFile: true, BackupEvery: 3600}
	keyFile := peers.MemberInfo{BackupKeyInData: new(false), BackupKeyFile: true}
	for name, c := range map[string]struct {
		a, b          peers.MemberInfo
		clusterHasKey bool
		want          []string
	}{
		"one lacks the other's key":   {inData, elsewhere, false, []string{"member a"}},
		"both have a key":             {keyFile, keyFile, false, nil},
		"both have the default":       {inData, inData, false, nil},
		"a schedule without a key":    {scheduled, inData, false, []string{"member a"}},
		"a seal key outside the data": {sealFile, inData, false, []string{"member a"}},
		"an older version":            {inData, peers.MemberInfo{}, false, nil},
		"both use the cluster's key":  {elsewhere, elsewhere, true, nil},
		"a conversion is unfinished":  {elsewhere, keyFile, true, []string{"member b"}},
	} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": c.a, "b": c.b}}
		examineBackupKeys(x, c.clusterHasKey, false)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Where)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}

func TestScheduleWithoutABackupKeyFailsTheCheck(t *testing.T) {
	keyless := peers.MemberInfo{BackupKeyInData: new(false), BackupsUseSealFile: true, BackupEvery: 3600}
	unscheduled := peers.MemberInfo{BackupKeyInData: new(false), BackupsUseSealFile: true}
	named := peers.MemberInfo{BackupKeyInData: new(true), BackupEvery: 3600}
	for name, c := range map[string]struct {
		member                     peers.MemberInfo
		clusterHasKey, development bool
		want                       string
	}{
		"a schedule without a key":       {member: keyless, want: checks.Warning},
		"no schedule":                    {member: unscheduled, want: checks.Notice},
		"backup.key names the seal key":  {member: named, want: checks.Notice},
		"the key has yet to arrive here": {member: keyless, clusterHasKey: true, want: checks.Notice},
		"development":                    {member: keyless, development: true, want: checks.Notice},
	} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": c.member, "b": {BackupKeyInData: new(false)}}}
		examineBackupKeys(x, c.clusterHasKey, c.development)
		if len(x.Findings) != 1 || x.Findings[0].Severity != c.want {
			t.Errorf("%s: found %v, want one %s", name, x.Findings, c.want)
		}
	}
}

func TestExamineUnsavedAuthorities(t *testing.T) {
	all := []identity.Authority{
		{Kind: identity.AuthorityX509, ID: "new", State: identity.AuthorityActive, Revision: 20},
		{Kind: identity.AuthorityX509, ID: "old", State: identity.AuthorityRetiring, Revision: 20},
		{Kind: identity.AuthorityJWT, ID: "same", State: identity.AuthorityActive, Revision: 2},
	}
	for saved, want := range map[uint64][]string{0: nil, 19: {"x509 authority new"}, 20: nil} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": {}, "b": {BackupRevision: saved}}}
		examineUnsavedAuthorities(x, all)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Where)
		}
		if !slices.Equal(got, want) {
			t.Errorf("with a backup at revision %d: found %q, want %q", saved, got, want)
		}
	}
}
