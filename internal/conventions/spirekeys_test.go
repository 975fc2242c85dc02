package conventions

import (
	"go/ast"
	"regexp"
	"slices"
	"testing"
)

// seeSPIREKeys lists the files that may read the keys that a bundle carries for SPIRE. They store or pass on those
// keys, or serve them to workloads and partners. None may verify a member, an agent, an admin or a token with them.
var seeSPIREKeys = []string{
	"identity/migration.go", "store/bundle.go", "store/migration.go", "api/convert.go",
	"api/distrust/distrust.go", "server/identities/federations/admin.go",
	"server/member/listen.go", "server/member/federation.go", "server/member/acme.go",
	"server/member/control/control.go",
	"agent/internal/trust/bundles.go", "agent/internal/state/formats.go",
	"cmd/internal/admin/bundle.go", "cmd/internal/admin/mint.go",
}

func TestHouseSPIREKeysAreForWorkloads(t *testing.T) {
	reads := regexp.MustCompile(`^(FromSPIRE|ForWorkloads|WorkloadBundle|(Get)?Spire(X509|Jwt)Authorities)$`)
	for _, s := range sources(t) {
		if s.test || slices.Contains(seeSPIREKeys, s.path) {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			e, ok := n.(*ast.SelectorExpr)
			if ok && reads.MatchString(e.Sel.Name) {
				t.Errorf("%s: %s reads SPIRE's keys: see seeSPIREKeys", s.fset.Position(e.Pos()), e.Sel.Name)
			}
			return true
		})
	}
}
