package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

func TestCheckClock(t *testing.T) {
	at := time.Now()
	for skew, want := range map[time.Duration]string{
		0: "", time.Second: "", 500 * time.Millisecond: "", -time.Second: "",
		4 * time.Second: "warning", -4 * time.Second: "warning", time.Minute: "error", -time.Hour: "error",
	} {
		r := &Report{}
		compareClocks(r, at, at.Add(skew), at.Add(time.Second))
		got := ""
		if len(r.Findings) > 0 {
			got = r.Findings[0].Severity
			if behind := strings.Contains(r.Findings[0].What, "behind"); behind != (skew > 0) {
				t.Errorf("a skew of %v gives %q, want the opposite direction", skew, r.Findings[0].What)
			}
		}
		if got != want {
			t.Errorf("%v: %q, want %q", skew, got, want)
		}
	}
}

func TestFindingOfCommandAndMemberIsListedOnce(t *testing.T) {
	file := func(member string) *adminv1.Finding {
		return &adminv1.Finding{Check: "files", Where: "/kek", Subject: place.NewSubject(place.KindMember, member)}
	}
	var r Report
	r.merge([]*adminv1.Finding{file("a")})
	west := finding.Finding{Subject: place.KubeCluster("west").Part("namespace shop of")}.ToWire("mesh")
	r.merge([]*adminv1.Finding{file("a"), file("b"), west})
	var shown []string
	for _, p := range r.Problems() {
		shown = append(shown, p.Where)
	}
	want := []string{"/kek on member a, member b", "namespace shop of Kubernetes cluster west"}
	if !slices.Equal(shown, want) {
		t.Errorf("people see %q, want %q", shown, want)
	}
	const forScripts = "namespace shop of kube cluster west"
	if len(r.Findings) != 3 || r.Findings[0].Where != "/kek" || r.Findings[2].Where != forScripts {
		t.Errorf("scripts see %v, want three findings with the places that were sent", r.Findings)
	}
}
