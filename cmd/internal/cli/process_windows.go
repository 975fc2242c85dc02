package cli

import "golang.org/x/sys/windows"

// disableCoreFiles has nothing to do: Go switches Windows Error Reporting off by default.
func disableCoreFiles() error { return nil }

// enableEscapeSequences lets progress be redrawn in place. By default, a console prints those sequences as text.
func enableEscapeSequences() {
	for _, stream := range []windows.Handle{windows.Stdout, windows.Stderr} {
		var mode uint32
		if windows.GetConsoleMode(stream, &mode) == nil { // it fails for a file or a pipe
			// Every version of Windows that Go supports has this mode.
			_ = windows.SetConsoleMode(stream, mode|windows.ENABLE_VIRTUAL_TERMINAL_PROCESSING)
		}
	}
}
