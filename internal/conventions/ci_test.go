//go:build linux

package conventions

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// standIn replaces each program that the scripts in .ci call. It records the call, and fails if that contains $FAIL.
const standIn = `#!/bin/sh
call="${0##*/} $*${SUITE:+SLOW=$SLOW RACE=$RACE $SUITE $TEST}"
printf '%s\n' "$call" >>"$CALLS"
case $call in
  *"${FAIL:-nothing fails}"*) exit 1 ;;
  "id -u") echo 0 ;;
  "go list -m") echo module ;;
  "go list ./...") echo module/member; echo module/newpackage ;;
  *slowtests*) echo newsuite/TestNew; echo upgrade/TestA tool; echo upgrade/TestB; echo simulation/TestAged ;;
  "git grep "*) echo "newpackage/a_test.go:func FuzzNew" ;;
esac
`

// runWithStandIns runs a command line in a directory that has the real scripts, and returns what they called.
func runWithStandIns(t *testing.T, command string) (callsAndOutput string, err error) {
	const setUp = `cp -R --parents .ci cmd/build*.txt integration/mutate/functions.txt "$0"
		cd "$0"
		mkdir -p bin deploy/{packages,monitoring} integration/tools integration/suites/process
		echo 'func TestNew(t *testing.T) {' >integration/suites/process/a_test.go
		printf %s "$1" >stand-in
		chmod +x stand-in
		for program in bin/{go,make,git,id} .ci/{behind,tool} integration/{run,download,isolate,tools/install}; do
		  ln -sf "$0/stand-in" "$program"
		done`
	dir := t.TempDir()
	if out, err := exec.Command("bash", "-ec", setUp, dir, standIn).CombinedOutput(); err != nil {
		t.Fatalf("cannot set up the stand-ins: %v: %s", err, out)
	}

	cmd := exec.Command("bash", "-c", `trap 'cat "$CALLS"' EXIT; touch "$CALLS"; `+command)
	cmd.Dir = dir
	cmd.Env = []string{"HOME=" + dir, "PATH=" + dir + "/bin:" + os.Getenv("PATH"), "CALLS=" + dir + "/calls"}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestStepsAndShards(t *testing.T) {
	t.Parallel()
	for command, c := range map[string]struct {
		fails    bool
		want     []string
		unwanted string
	}{
		".ci/run":           {want: []string{"make lint", "make integration", "make test CGO"}, unwanted: "CI failed"},
		".ci/run --list":    {want: []string{"lint\n", "integration\n"}, unwanted: "download"},
		".ci/run demo":      {want: []string{"download", "isolate make demo"}, unwanted: "make lint"},
		".ci/run lint typo": {fails: true, want: []string{`no step "typo"`}, unwanted: "make lint"},
		"FAIL='make test' .ci/run lint test demo": {
			fails: true, want: []string{"run: .ci/run test demo"}, unwanted: "make demo",
		},
		"FAIL=skips .ci/run test demo": {fails: true, unwanted: "make demo"},

		".ci/slow": {unwanted: "make lint", want: []string{
			"SLOW=1 RACE= newsuite ^(TestNew)", "SLOW=1 RACE=1 process ^(TestNew)", "-run '^(TestAged)",
			"./newpackage RACE=1", "isolate make mutate", "-fuzztime 10000x ./newpackage",
			"install verifiers rustls", "-run TestRealVerifiers ./server/",
			"isolate make simulate", "isolate make drill DRILL=-seed 32 -parts database",
		}},
		"SHARD=upgrade .ci/slow": {want: []string{"upgrade ^(TestA|TestB)"}, unwanted: "TestNew"},
		"TEST=latest .ci/slow":   {want: []string{"make kubelatest TEST=\n"}, unwanted: "TestNew"},
		"SHARD=typo .ci/slow":    {fails: true, want: []string{`no shard "typo"`}, unwanted: "download"},
		"TEST=typo .ci/slow":     {fails: true, want: []string{"No item matches"}, unwanted: "download"},
		"FAIL=TestB SHARD='upgrade race-other' .ci/slow": {
			fails: true, want: []string{"./newpackage RACE=1", "SHARD='upgrade'"}, unwanted: "make mutate",
		},
		"FAIL=skips SHARD=race-other .ci/slow": {fails: true, want: []string{"SHARD='race-other'"}, unwanted: "TestB"},
		"FAIL=slowtests .ci/slow":              {fails: true, unwanted: "download"},
	} {
		got, err := runWithStandIns(t, command)
		if (err != nil) != c.fails {
			t.Errorf("%s: error = %v, want a failure: %v\n%s", command, err, c.fails, got)
		}
		if strings.Contains(got, c.unwanted) {
			t.Errorf("%s: the calls and the output have %q:\n%s", command, c.unwanted, got)
		}
		for _, want := range c.want {
			if !strings.Contains(got, want) {
				t.Errorf("%s: the calls and the output lack %q:\n%s", command, want, got)
			}
		}
	}
}
