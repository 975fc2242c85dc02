package dev

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"syscall"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/yamlfile"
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

// inTermsOfFlags words the faults of a generated configuration. flags has the flag that each setting comes from.
func inTermsOfFlags(err error, flags map[string]string) error {
	invalid, ok := errors.AsType[*yamlfile.SettingsError](err)
	if !ok {
		return err
	}

	var lines []string
	for _, f := range invalid.Faults {
		lines = append(lines, f.Naming(cmp.Or(flags[f.Key], f.Key)))
	}
	return fmt.Errorf("%w: %s", identity.ErrInvalid, strings.Join(lines, "\n"))
}
