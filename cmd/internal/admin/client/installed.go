package client

import (
	"cmp"
	"errors"
	"io/fs"
	"os"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/text/shellword"
)

// localSocket is AdminSocket, but does not fall back to countersign dev if MemberFile configures a member. That CA
// would otherwise answer in the place of a member that is down.
func (t Target) localSocket() (string, error) {
	named := t.Socket != "" || os.Getenv("COUNTERSIGN_ADMIN_SOCKET") != ""
	if named || !memberConfigured(t.MemberFile) {
		return AdminSocket(t.Socket)
	}

	// A running member has not loaded a changed admin_socket yet.
	socket := socketOf(t.MemberFile)
	if usual := defaultSocket(); socket == config.DefaultAdminSocket || (isMissing(socket) && !isMissing(usual)) {
		return usual, nil
	}
	return socket, nil
}

// ExpectsMember reports whether a member should answer: a flag, a variable or a login names one, MemberFile configures
// one, or one runs on this machine. It is also true if those settings are wrong, which Dial reports.
func (t Target) ExpectsMember() bool {
	login, err := t.ContextName()
	flags := cmp.Or(t.Socket, t.SVID, t.Key, t.Bundle, t.As) != "" || len(t.Members) > 0
	if err != nil || login != "" || flags || MemberVariable() != "" || memberConfigured(t.MemberFile) {
		return true
	}

	socket, err := AdminSocket("")
	if socket == config.FormerAdminSocket { // the agent has that directory too, so a closed one shows no member
		_, err = os.Stat(socket)
	}
	return err == nil && mayListen(socket)
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// socketOf returns the admin socket of a member's configuration, or the default one if the file cannot be loaded.
func socketOf(file string) string {
	if c, err := config.LoadServer(file); err == nil {
		return c.AdminSocket
	}
	return config.DefaultAdminSocket
}

// startAdvice says how to start the member of a socket. file is as for Target.MemberFile, and unitFile is the
// configuration that the package's unit runs.
func startAdvice(socket, file, unitFile string) string {
	file = cmp.Or(file, unitFile)
	isDefault := socket == config.DefaultAdminSocket || socket == config.FormerAdminSocket
	switch {
	case !memberConfigured(file), !isDefault && socket != socketOf(file):
		return `"countersign server run" or "countersign dev"`
	case file == unitFile:
		return "\"systemctl start countersign\". To see why it stopped, run: `journalctl -u countersign -n 50`"
	}
	return "its service, or run: `countersign server run -c " + shellword.Quote(file) + "`"
}
