package browser

import (
	"os/exec"
	"syscall"
)

// detach keeps Ctrl-C from ending the browser.
func detach(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} }
