package checks

import (
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

func TestFindingHasOnePrefix(t *testing.T) {
	var x Report
	x.Add(Error, "member m1", "it does not issue: unavailable: no issuer: unavailable: no key", "")
	if got, want := x.Findings[0].What, "it does not issue: unavailable: no issuer: no key"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

// No part of an omitted finding may end up on the last listed one.
func TestEachFindingStaysWhole(t *testing.T) {
	x := Report{Check: "entries"}
	for i := range MaxFindings + 1 {
		id := strconv.Itoa(i)
		x.Put(finding.Finding{
			Severity: Warning, Subject: place.Entry(id), Problem: "problem " + id, Remedy: "remedy " + id,
			Command: "command " + id, Cause: finding.EffectOf(id),
		})
	}
	if len(x.Findings) != MaxFindings || x.Omitted != 1 {
		t.Fatalf("listed %d and omitted %d, want %d and 1", len(x.Findings), x.Omitted, MaxFindings)
	}

	for i, got := range x.Findings {
		id := strconv.Itoa(i)
		want := &adminv1.Finding{
			Severity: Warning, Check: "entries", Where: "entry " + id, Subject: place.NewSubject(place.KindEntry, id),
			What: "problem " + id, Todo: "remedy " + id, Command: "command " + id,
			Cause: &adminv1.Finding_Cause{Kind: finding.Effect, Key: id},
		}
		if !proto.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

func TestSubjectDoesNotDependOnTheText(t *testing.T) {
	var x Report
	x.Put(finding.Finding{Severity: Warning, Subject: place.KubeCluster("west").Called("member a")})
	x.Add(Warning, "member a", "", "")
	for i, want := range []string{"kube_cluster/west", "cluster/"} {
		if f := x.Findings[i]; f.Subject.Kind+"/"+f.Subject.Key != want || f.Where != "member a" || f.Cause != nil {
			t.Errorf("got %v, want the subject %s, an unchanged text and no cause", f, want)
		}
	}
}

func TestRemedyBeginsWithABackupKeyIfAMemberLacksOne(t *testing.T) {
	type infos = map[string]peers.MemberInfo
	keyless := peers.MemberInfo{BackupsUseSealFile: true}
	for name, c := range map[string]struct {
		members infos
		wantKey bool
	}{
		"no member has a key":    {infos{"m1": keyless, "m2": keyless}, true},
		"one member has a key":   {infos{"m1": keyless, "m2": {}}, true},
		"all members have a key": {infos{"m1": {}, "m2": {}}, false},
	} {
		x := Report{Infos: c.members}
		x.PutNeedingBackup(finding.Finding{Severity: Warning, Subject: place.Cluster(), Remedy: "save a backup"})

		remedy := x.Findings[0].Todo
		namesKey := strings.Count(remedy, "backup key set") == 1
		if namesKey != c.wantKey || !strings.HasSuffix(remedy, "save a backup") {
			t.Errorf("%s: the remedy is %q. Want it to end with the backup, and to name a key: %v",
				name, remedy, c.wantKey)
		}
	}
}
