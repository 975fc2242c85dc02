package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"countersign.io/countersign/integration/issuer"
	"countersign.io/countersign/internal/task/retry"
)

// showSecret hands a secret to one pod and refuses it to another.
func (s *stage) showSecret(ctx context.Context, iss *issuer.Issuer) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	const name, value = "shop/db-password", "s3cret"
	put := exec.CommandContext(ctx, filepath.Join(s.c.Bin, "countersign"), "secret", "put", name,
		"--socket", s.c.Members[0].Socket)
	put.Stdin = strings.NewReader(value)
	if out, err := put.CombinedOutput(); err != nil {
		return fmt.Errorf("storing a secret: %w: %s", err, out)
	}
	if _, err := s.c.Admin(ctx, "secret", "policy", "set", "shop/", "--id", podID("backend"),
		"--can", "read"); err != nil {
		return err
	}
	reads := func(pod string) bool {
		token, err := iss.Pod("shop", pod, "node-1")
		get := exec.CommandContext(ctx, filepath.Join(s.c.Bin, "countersign-agent"), "secret", "get", name)
		get.Env = append(os.Environ(), "SPIFFE_ENDPOINT_SOCKET="+s.c.Agents[0].Endpoint(), "COUNTERSIGN_DEV_POD="+token)
		out, _ := get.Output()
		return err == nil && string(out) == value
	}
	for !reads("backend") { // the agent's member may be a moment behind
		if !retry.Sleep(ctx, 20*time.Millisecond) {
			return errors.New("backend could not read its secret")
		}
	}
	if reads("frontend") {
		return errors.New("frontend read a secret although no policy allows it")
	}
	s.say("secret", "%s: backend can read it (the read is audited); frontend is denied", name)
	return nil
}
