package dev

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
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

// explainRestart adds the remedy of dev to the error of a member that cannot start on its data.
func (d *Domain) explainRestart(err error) error {
	switch {
	case errors.Is(err, durable.ErrLocked), errors.Is(err, identity.ErrExists), errors.Is(err, syscall.EADDRINUSE):
		return d.alreadyRunning()
	case errors.Is(err, fs.ErrPermission), errors.Is(err, durable.ErrLoose), errors.Is(err, syscall.ENOSPC):
		return err // the data may be intact
	}
	return fmt.Errorf("%w\nUnder countersign dev there are no other members to recover from. %s", err, d.startOver())
}

// settingError is a fault that package config has found in one setting.
type settingError interface {
	error
	Setting() (key, problem string)
}

// inTermsOfFlags words the first fault of a generated configuration. flags has the flag that each setting comes from.
func inTermsOfFlags(err error, flags map[string]string) error {
	fault, ok := errors.AsType[settingError](err)
	if !ok {
		return err
	}
	key, problem := fault.Setting()
	return fmt.Errorf("%w: %s%s", identity.ErrInvalid, cmp.Or(flags[key], key), problem)
}
