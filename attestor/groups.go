package attestor

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
)

// maxGroups is how many supplementary groups fit among a process's selectors, each with its number and its name.
const maxGroups = 28

// supplementaryGroups returns the groups of a plain process, and whether some or all cannot be reported. A container
// has none, because its image would choose them.
func (a *Attestor) supplementaryGroups(p *Peer, cgroups []byte) (groups []uint32, omitted bool, err error) {
	if inOtherContainer(cgroups) {
		return nil, false, nil
	}
	p.mu.RLock()
	status, err := p.readFile("status")
	p.mu.RUnlock()
	if err != nil {
		return nil, false, err
	}
	groups, err = parseStatusGroups(status, p.uid, p.gid)
	if err != nil {
		a.warnings.Do(func() {
			a.cfg.Log.Warn("cannot provide all selectors for a process's supplementary groups",
				"pid", p.pid, "uid", p.uid, "reported", len(groups), "error", err)
		})
	}
	return groups, err != nil, nil
}

// parseStatusGroups reads the line Groups of /proc/PID/status. The process must still have the user and group that it
// connected with. Otherwise it could connect, and then borrow the groups of a setuid program such as su.
//
// Of too many groups it returns the first with an error. The kernel sorts them, and a new group tends to come last.
func parseStatusGroups(status []byte, uid, gid uint32) (groups []uint32, err error) {
	nowUID, errUID := soleID(status, "Uid:")
	nowGID, errGID := soleID(status, "Gid:")
	if errUID != nil || errGID != nil || nowUID != uid || nowGID != gid {
		return nil, errors.New("the workload's groups cannot be trusted, because the process runs a setuid or setgid " +
			"program, or has changed its user since it connected")
	}
	for line := range bytes.Lines(status) {
		rest, ok := bytes.CutPrefix(line, []byte("Groups:"))
		if !ok {
			continue
		}
		for field := range bytes.FieldsSeq(rest) {
			n, err := strconv.ParseUint(string(field), 10, 32)
			if err != nil {
				return nil, errors.New("cannot read the workload's Unix groups, because /proc/PID/status contains a " +
					"group ID that is not a number")
			}
			if len(groups) == maxGroups {
				return groups, fmt.Errorf("the process has more than %d supplementary groups, so group %d and higher "+
					"ones are ignored for selectors", maxGroups, n)
			}
			groups = append(groups, uint32(n))
		}
		return groups, nil
	}
	return nil, errors.New("/proc/PID/status has no Groups line")
}
