package breadth

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// lookUps are the variables that the member chooses, or that change between rows. Each is the first group of an
// expression, in the output of a command.
var lookUps = map[string]struct{ line, expression string }{
	"AGENT":      {"agent show h1 -o name", `(\S+)`},
	"AUTHORITY":  {"authority list", `(\S+) +x509 +active`},
	"CIPHERTEXT": {agentProgram + " transit encrypt shared --file value", `(\S+)`},
	"CLIENT":     {"acme client list -o name", `(\S+)`},
	"ENTRY":      {"entry show $NS/sa/a3 -o name", `(\S+)`},
	"PIN":        {"bundle show", `(sha256:\w+)`},
	"SIGNATURE":  {agentProgram + " transit sign releases --file value", `(\S+)`},
}

// lookUp sets the variables of lookUps that a row's name or line has, and writes each to a file such as pin.txt. It
// runs before the measurement.
func (in *installation) lookUp(ctx context.Context, r row) error {
	for name, source := range lookUps {
		if !strings.Contains(r.name+r.line, "$"+name) {
			continue
		}
		out, err := in.output(ctx, source.line)
		if err != nil {
			return err
		}
		match := regexp.MustCompile(source.expression).FindStringSubmatch(out)
		if match == nil {
			return fmt.Errorf("the output of %q has no value for $%s: %s", source.line, name, out)
		}
		in.variables[name] = match[1]
		if err := in.write(strings.ToLower(name)+".txt", match[1]); err != nil {
			return err
		}
	}
	return nil
}

func (in *installation) variable(name string) string { return in.variables[name] }

// ran is the result of a command.
type ran struct {
	output string
	cpu    time.Duration
}

// run runs a row's command, and fails if its exit code is not one of the row's.
func (in *installation) run(ctx context.Context, r row) (ran, error) {
	args := strings.Fields(r.invocation())
	for i := range args {
		args[i] = os.Expand(args[i], in.variable)
	}
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, filepath.Join(in.bin, args[0]), args[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = in.dir, &stdout, &stderr
	cmd.Env = append(os.Environ(), "XDG_CONFIG_HOME="+filepath.Join(in.dir, "config"),
		"SPIFFE_ENDPOINT_SOCKET="+in.variables["ENDPOINT"])
	if in.member != nil && !slices.Contains(args, "--member") {
		cmd.Env = append(cmd.Env, "COUNTERSIGN_ADMIN_SOCKET="+in.member.Socket)
	}

	err := cmd.Run()
	if cmd.ProcessState == nil {
		return ran{}, err
	}
	code := cmd.ProcessState.ExitCode()
	if slices.Contains(r.codes, code) || (code == 0 && r.codes == nil) {
		return ran{stdout.String(), cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()}, nil
	}
	return ran{}, fmt.Errorf("%s exited with %d: %.600s", r.line, code, stderr.String())
}

func (in *installation) output(ctx context.Context, line string) (string, error) {
	result, err := in.run(ctx, row{line: line})
	return result.output, err
}

func (in *installation) runAll(ctx context.Context, lines ...string) error {
	for _, line := range lines {
		if _, err := in.output(ctx, line); err != nil {
			return err
		}
	}
	return nil
}
