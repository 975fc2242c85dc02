package consolecmd

import (
	"fmt"
	"html"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
)

// hasDesktop is false for root too: under sudo the desktop is another user's, and a browser should not run as root.
func hasDesktop() bool {
	return os.Geteuid() != 0 && (os.Getenv("DISPLAY") != "" || os.Getenv("WAYLAND_DISPLAY") != "")
}

// openBrowser gives the opener a private file that leads to the link, because every local user can read a process's
// arguments. remove deletes the file.
func openBrowser(opener, link string) (remove func(), err error) {
	dir, err := os.MkdirTemp("", "countersign-console-")
	if err != nil {
		return nil, fmt.Errorf("making a folder for the link: %w", err)
	}
	remove = func() { _ = os.RemoveAll(dir) } // the link in it is dead by then
	file := filepath.Join(dir, "open.html")
	page := fmt.Sprintf(`<!DOCTYPE html><html lang="en"><meta charset="utf-8"><title>Countersign</title>
<meta http-equiv="refresh" content="0; url=%s"><a href="%[1]s">Open the console</a>
`, html.EscapeString(link))
	cmd := exec.Command(opener, file)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // Ctrl-C must not end the browser
	if err = os.WriteFile(file, []byte(page), 0o600); err == nil {
		err = cmd.Start()
	}
	if err != nil {
		remove()
		return nil, fmt.Errorf("opening a browser: %w", err)
	}
	go cmd.Wait() // the opener may last as long as the browser, and the link is printed in case it fails
	return remove, nil
}
