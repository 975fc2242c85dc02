package checks

import (
	"fmt"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Effects lists what a previewed change would do.
type Effects []string

// Addf adds an effect.
func (e *Effects) Addf(format string, args ...any) { *e = append(*e, fmt.Sprintf(format, args...)) }

// Response returns the effects as a handler's result.
func (e *Effects) Response() (*adminv1.PreviewResponse, error) {
	return &adminv1.PreviewResponse{Effects: *e}, nil
}
