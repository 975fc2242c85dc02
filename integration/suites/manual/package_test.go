//go:build integration

package manual

import (
	"context"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const allFormats = "deb rpm tar.gz"

// TestPackage installs the .deb under a real systemd, sets a member and an agent up, upgrades and removes it. The steps
// are in testdata/packages/steps.
func TestPackage(t *testing.T) {
	harness.TypesManual(t)
	runPackageSteps(t, "deb", "migration", "deb")
}

// TestCheckOnAgentMachine breaks the agent and the services of a machine without a member, and has an ordinary user run
// check there.
func TestCheckOnAgentMachine(t *testing.T) {
	runPackageSteps(t, "deb", "agent_machine")
}

// TestPackageOtherFormats goes on with the tarball, the .rpm, and a member that joins.
func TestPackageOtherFormats(t *testing.T) {
	harness.Slow(t, "apt:rpm")
	runPackageSteps(t, allFormats, "deb", "others")
}

// TestPackageRunsAWSCLI has the real AWS CLI get a token inside the agent's sandbox. The machine has only loopback.
func TestPackageRunsAWSCLI(t *testing.T) {
	harness.Slow(t, "awscli")
	harness.NeedCondaProgram(t, cluster.Tool("awscli/bin/aws"))
	runPackageSteps(t, "deb", "aws_cli")
}

// TestPackageOfLastRelease upgrades the .deb that the last release's own Makefile builds.
func TestPackageOfLastRelease(t *testing.T) {
	harness.Slow(t)
	dir := t.TempDir()
	for name, source := range map[string]string{"old": harness.SourceOf(t, harness.LastCommit), "new": ".."} {
		if err := makePackage(source, "FORMATS=deb", "PKGDIR="+dir+"/"+name); err != nil {
			t.Fatal(err)
		}
	}
	runOnMachine(t, packageRunner(t), dir, "last_release")
}

// packageRunner returns a function that runs a command, which must succeed.
func packageRunner(t *testing.T) func(argv ...string) {
	harness.NeedPrograms(t, "/lib/systemd/systemd", "dpkg", "ip", "nsenter", "setpriv", "script")
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Minute)
	t.Cleanup(cancel)
	return func(argv ...string) {
		t.Helper()
		out, err := exec.CommandContext(ctx, argv[0], argv[1:]...).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", argv, err, out)
		}
		t.Logf("%s", out)
		for line := range strings.Lines(string(out)) {
			if line, ok := strings.CutPrefix(line, "ran: "); ok {
				harness.NoteRun(t, line)
			}
		}
	}
}

// makePackage runs make package, which starts programs that have the clouds' libraries. It has no network wherever
// that can be arranged, because -prepare runs outside the suite's network namespace.
func makePackage(source string, variables ...string) error {
	launcher := "./isolate"
	if exec.Command(launcher, "true").Run() != nil {
		launcher = "env"
	}
	args := append([]string{"make", "-s", "-C", source, "package", "ARCHS=" + runtime.GOARCH}, variables...)
	return harness.RunBuild(exec.Command(launcher, args...))
}

// packages builds two versions of the packages into the directories old and new. Both have today's programs.
func packages(formats string) harness.Build {
	return func() (string, error) {
		return harness.BuildOnce("packages-"+strings.ReplaceAll(formats, " ", "-"), func(dir string) error {
			if err := makePackage("..", "FORMATS="+formats, "VERSION=v0.2.0", "PKGDIR="+dir+"/new"); err != nil {
				return err
			}
			return harness.RunBuild(exec.Command("go", "run", "-C", "../deploy/packages", ".", "-version", "v0.1.0",
				"-stage", dir+"/new/stage", "-out", dir+"/old", "-arch", runtime.GOARCH, "-format", formats))
		})
	}
}

func runPackageSteps(t *testing.T, formats string, parts ...string) {
	built := harness.Built(t, packages(formats))
	run, dir := packageRunner(t), t.TempDir()
	run("cp", "-a", built+"/old", built+"/new", dir)
	run("cp", "testdata/packages/aws.py", "testdata/packages/service.py", "../docs/secrets/secrets.md", dir)
	run("ln", "-s", cluster.Tool("awscli"), dir+"/awscli")
	// The units and scripts of the last release that ran the agent as the member's user.
	run("git", "-C", "..", "archive", "-o", dir+"/shared-user.tar", "457e2a63:deploy/packages/files")
	runOnMachine(t, run, dir, parts...)
}

// runOnMachine runs parts of testdata/packages/steps on a new machine, which has dir as /packages.
func runOnMachine(t *testing.T, run func(argv ...string), dir string, parts ...string) {
	run("cp", "testdata/packages/steps", dir)
	pid := harness.BootMachine(t, dir, "").PID
	for _, part := range parts {
		run("nsenter", "--all", "--target", strconv.Itoa(pid), "env", "-i", "/packages/steps", part)
	}
}
