//go:build integration

package upgrade

import (
	"fmt"
	"regexp"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestSkewAudit: beside a member of 457e2a63, a query names it, rereads wait, and the role on-call is refused.
func TestSkewAudit(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.BuildRelease(t, harness.SecondCommit), 2, "")
	first, second := b.Members[0], b.Members[1]
	upgrade := func(m *cluster.Member) {
		m.Stop()
		if err := b.RestartMember(b.Ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	says := func(m *cluster.Member, line, pattern string) {
		t.Helper()
		b.Eventually(line+" at "+m.Name, func() error {
			out, err := b.ShAt(m, line+" 2>&1")
			if err == nil && !regexp.MustCompile(pattern).MatchString(out) {
				err = fmt.Errorf("got %q, want %q", out, pattern)
			}
			return err
		})
	}
	const query = "countersign audit query --action audit.opened"
	const onCall = "countersign entry create -s k8s:cluster:test -s k8s:ns:ops --id spiffe://example.org/pager " +
		"--admin-role on-call"
	says(first, "countersign secret policy set shop/ --id "+harness.ShopID+" --can read", "")
	value := b.Put("shop/key")
	for range 3 {
		says(first, "countersign-agent secret get shop/key", value)
	}
	says(first, query, "^warning: the member runs an older version.*\n.* at ca-1\n$")

	upgrade(first)
	says(first, query, "warning: member ca-2: its records are missing: it runs an older version")
	b.Eventually("a refusal by the level", func() error { return b.IsRefused(onCall, "on-call needs feature level") })
	says(second, "! "+onCall, "want reader, operator or security")

	upgrade(second)
	says(first, query, "^(.* at ca-[12]\n){4}$")
	says(second, onCall, "")
	says(first, "countersign secret uses shop/key", " 1 +3 ")
}
