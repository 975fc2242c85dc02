package agent

// HealthFile returns the file in which countersign dev records the health address of the agent that serves socket.
// countersign-agent health cannot assume that address, because dev picks another port if its usual one is taken.
func HealthFile(socket string) string { return socket + ".health" }
