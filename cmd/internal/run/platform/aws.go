package platform

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
)

// cliTime allows for Python's start on a small machine that is still booting, and for the CLI's own retries.
const cliTime = time.Minute

// aws runs the AWS CLI, which knows every source of credentials and signs the request. The agent thus links no SDK.
func (s *Source) aws(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, cliTime)
	defer cancel()
	cmd := exec.CommandContext(ctx, "aws", "sts", "get-web-identity-token", "--audience", s.audience,
		"--signing-algorithm", "RS256", "--query", "WebIdentityToken", "--output", "text")
	var stderr bytes.Buffer
	cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
	out, err := cmd.Output()
	switch {
	case errors.Is(err, exec.ErrNotFound):
		return nil, fmt.Errorf("%w: the program \"aws\" was not found in $PATH. Install the AWS CLI, or use "+
			"--token-path",
			identity.ErrInvalid)
	// exec collects every child, because it adopts orphans, so the exit status may be lost.
	case err == nil, errors.Is(err, syscall.ECHILD) && len(out) > 0:
		return out, nil
	case ctx.Err() != nil:
		return nil, fmt.Errorf("%w: \"aws sts get-web-identity-token\" timed out after %v. Check that STS is reachable",
			identity.ErrUnavailable, cliTime)
	case strings.Contains(strings.ToLower(stderr.String()), "invalid choice"):
		return nil, fmt.Errorf("%w: the AWS CLI is too old for \"sts get-web-identity-token\" (invalid choice). "+
			"Install a release from 2025-11-19 or later", identity.ErrInvalid)
	}
	return nil, fmt.Errorf("%w: \"aws sts get-web-identity-token\" failed (%v: %s). Check $AWS_REGION, that the role "+
		"may call sts:GetWebIdentityToken, and that the account has outbound identity federation enabled",
		identity.ErrUnavailable, err, quote(causeIn(stderr.String()), ""))
}

// causeIn returns the CLI's message from its last error on. Usage, warnings or a traceback may precede that.
func causeIn(stderr string) string {
	lines := strings.Split(strings.TrimSpace(stderr), "\n")
	for i, line := range slices.Backward(lines) {
		if strings.Contains(strings.ToLower(line), "error") {
			return strings.Join(lines[i:], " ")
		}
	}
	return lines[len(lines)-1]
}
