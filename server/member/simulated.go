package member

import "countersign.io/countersign/server/member/simulated"

// moveTo replaces the member's network, clocks, databases and upstream CA, unless on is nil.
func (m *member) moveTo(on *simulated.Machine) {
	if on == nil {
		return
	}
	m.bind, m.bindAdmin, m.dialer.Connect, m.highestLevel = on.Listen, on.ListenAdmin, on.Dial, on.Level
	m.hooks.now, m.hooks.snapshotThreshold, m.hooks.trailingLogs = on.Now, on.SnapshotAfter, on.SnapshotAfter
	m.openDatabase, m.simulatedUptime, m.simulatedUpstream = on.OpenDatabase, on.Uptime, on.Upstream
	m.dialKube = on.Dial
}
