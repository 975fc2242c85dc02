package conventions

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// unwantedPackages are outside packages, with those below them, that the tags in cmd/buildtags.txt keep out of the
// programs. docs/dev/BINARIES.md says what cannot be kept out.
var unwantedPackages = []string{
	"github.com/dgraph-io", // both versions of Badger, and their cache
	"github.com/golang/glog",
	"github.com/jackc/pgx/v5/stdlib",
	"github.com/jackc/puddle",
	"golang.org/x/net/trace",
}

func TestHouseProgramsLinkNoUnwantedPackage(t *testing.T) {
	tags, err := os.ReadFile("cmd/buildtags.txt")
	if err != nil {
		t.Fatal(err)
	}
	list := exec.Command("go", "list", "-deps", "-tags", strings.TrimSpace(string(tags)),
		"-f", `{{.ImportPath}} {{join .Imports " "}}`, "./cmd/countersign", "./cmd/countersign-agent")
	list.Stderr = t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(out), "\ngithub.com/smallstep/nosql ") {
		t.Error("smallstep/nosql is not linked: remove its tags from cmd/buildtags.txt")
	}
	unwanted := func(pkg string) bool {
		return slices.ContainsFunc(unwantedPackages, func(u string) bool { return strings.HasPrefix(pkg+"/", u+"/") })
	}
	for line := range strings.Lines(string(out)) {
		fields := strings.Fields(line)
		pkg, imports := fields[0], fields[1:]
		if i := slices.IndexFunc(imports, unwanted); i >= 0 && !unwanted(pkg) {
			t.Errorf("%s brings %s into a program: see docs/dev/BINARIES.md", pkg, imports[i])
		}
	}
}
