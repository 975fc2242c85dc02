package check

import (
	"countersign.io/countersign/config"
	"countersign.io/countersign/server/firststart"
)

// examineFirstStart reports a member on this machine that refuses to create a CA. It reads the member's note, because
// the member exits while a peer answers.
func examineFirstStart(r *Report, c *config.Server) {
	note, err := firststart.Read(c.DataDir)
	if err != nil || note.State != firststart.Refused || c.JoinTokenFile != "" { // only root and the member can read it
		return
	}
	r.Examined = append(r.Examined, "first-start")
	r.Add(Error, "first-start", "member "+c.Name,
		"the member has no data, and does not create a new CA, because "+note.Sign,
		"check that the disk of data_dir is mounted. Otherwise follow "+
			"docs/operate/cluster.md#a-member-has-lost-its-data")
}
