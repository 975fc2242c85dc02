// Package exit carries the exit code of a child process up to the command line, which exits with the same code.
package exit

import "fmt"

// Error asks for a particular exit code.
type Error struct {
	Code int
	Err  error // nil if the child has reported its own failure, so that nothing is printed
}

func (e *Error) Error() string { return fmt.Sprint("exit code ", e.Code) }
