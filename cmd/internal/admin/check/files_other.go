//go:build !linux

package check

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
)

// ExamineLocal has nothing to examine on a system where no member runs.
func (r *Report) ExamineLocal(file string, _ bool) error {
	if file != "" {
		return fmt.Errorf("%w: a member's files can only be checked on Linux. Run the command without --config",
			identity.ErrInvalid)
	}
	return nil
}

// ExamineMachine has nothing to examine on a system where no agent runs.
func (r *Report) ExamineMachine(context.Context, Mode) {}
