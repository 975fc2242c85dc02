package console

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestOverviewListsDependencies(t *testing.T) {
	withRig(t, func(r *rig) {
		r.member.set("Examine", &adminv1.ExamineResponse{Dependencies: []*adminv1.Dependency{
			{Kind: "database", Name: "shop", MemberId: "ca-1", State: "ok", LastSuccess: timestamppb.Now()},
			{Kind: "database", Name: "shop", MemberId: "ca-2", State: "failing", Detail: "<b>refused"},
		}})
		got := between(r.enter(), `id="dependencies"`, "</details>")
		for _, want := range []string{"shop", "ca-2", ">ok<", "<time", ">failing<", "&lt;b&gt;refused", "None since"} {
			if !strings.Contains(got, want) {
				t.Errorf("the list is %s, want %q in it", got, want)
			}
		}
	})
}
