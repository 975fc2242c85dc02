//go:build integration

package process

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestTaintedAdmin uses an SVID that a thief of the tainted key could have signed. It can end that key's trust sooner,
// and cannot prolong it.
func TestTaintedAdmin(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	id, svid := "spiffe://"+harness.TrustDomain+"/ops", filepath.Join(w.Dir, "svid")
	w.AdminEntry(w.Agent(), id, "security")
	w.MustAdmin("x509", "mint", "--id", id, "--write", svid)
	w.MustAdmin("bundle", "rotate", "--taint", "--ack-deadline", "1s", "--use-deadline", "1h")
	as := func(args ...string) harness.Result {
		roots := w.MustAdmin("bundle", "show", "--format", "pem")
		harness.WriteFile(t, filepath.Join(svid, "bundle.pem"), []byte(roots))
		return w.Countersign(nil, append(args, "--member", w.Members[0].Address, "--svid", svid)...)
	}
	refused := func(args ...string) error {
		if r := as(args...); r.Code != 4 || !strings.Contains(r.Errs, "tainted") {
			return fmt.Errorf("%v: exit code %d: %s", args, r.Code, r.Errs)
		}
		return nil
	}
	w.Eventually("the taint", func() error { return refused("token", "create", "--agent") })
	if err := errors.Join(
		refused("bundle", "change", "--use-deadline", "2h"), refused("bundle", "change", "--use-deadline", "0"),
		refused("authority", "taint", "--now"), refused("bundle", "rollback", "--force"),
	); err != nil {
		t.Error(err)
	}
	for _, args := range [][]string{
		{"bundle", "status"},
		{"authority", "taint", "--now", "--kind", "jwt"},
		{"bundle", "change", "--use-deadline", "30m"},
	} {
		if r := as(args...); r.Code != 0 {
			t.Errorf("%v: exit code %d: %s", args, r.Code, r.Errs)
		}
	}
	w.MustAdmin("authority", "taint", "--now", "--ack-deadline", "1s", "--use-deadline", "1s")
	w.Eventually("the second taint has revoked both X.509 authorities", func() error {
		list := w.MustAdmin("authority", "list")
		if len(regexp.MustCompile(`x509 +revoked`).FindAllString(list, -1)) != 2 {
			return errors.New(list)
		}
		return nil
	})
}
