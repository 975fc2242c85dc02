//go:build !linux

package check

import (
	"fmt"

	"countersign.io/countersign/identity"
)

// ExamineLocal has nothing to examine on a system where no member runs.
func (r *Report) ExamineLocal(file string, _ bool) error {
	if file != "" {
		return fmt.Errorf("%w: examining a member's files needs Linux: leave out --config", identity.ErrInvalid)
	}
	return nil
}
