package dev

import (
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"
	"syscall"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// A member's errors speak of its configuration file and of the other members. The user of dev has neither.

func (d *Domain) startOver() string {
	return fmt.Sprintf("To start over with a new CA and no entries or secrets, delete the directory %s, or choose "+
		"another with --data", d.Dir)
}

func (d *Domain) alreadyRunning() error {
	return fmt.Errorf("countersign dev is already running in %s. Stop it, or choose another directory with --data",
		d.Dir)
}

// explainRestart rewrites the error of a member that cannot start on its data. By convention the first sentence states
// the problem, and the rest is the remedy for a cluster.
func (d *Domain) explainRestart(err error) error {
	switch {
	case errors.Is(err, durable.ErrLocked), errors.Is(err, identity.ErrExists), errors.Is(err, syscall.EADDRINUSE):
		return d.alreadyRunning()
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.ENOSPC): // the data may be intact
		return err
	}

	problem, _, _ := strings.Cut(err.Error(), ". ")
	return rewordedError{cause: err, text: problem + ". " + d.startOver()}
}

// rewordedError keeps its cause, which decides the exit code.
type rewordedError struct {
	cause error
	text  string
}

func (e rewordedError) Error() string { return e.text }
func (e rewordedError) Unwrap() error { return e.cause }

// inTermsOfFlags rewrites an error in the generated configuration.
func inTermsOfFlags(err error) error {
	if !errors.Is(err, identity.ErrInvalid) {
		return err
	}
	text := regexp.MustCompile(`line \d+: (trust_domain|listen|health|log\.level|socket)\b`).
		ReplaceAllString(err.Error(), "--$1")
	text = strings.NewReplacer("configuration (countersign dev):\n", "", identity.ErrInvalid.Error()+": ", "",
		"--trust_domain", "--trust-domain", "--log.level", "--log", "--socket", "--agent-socket").Replace(text)
	return fmt.Errorf("%w: %s", identity.ErrInvalid, text)
}
