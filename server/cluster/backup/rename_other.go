//go:build !linux

package backup

import "errors"

func renameNoReplace(_, _ string) error { return errors.ErrUnsupported }
