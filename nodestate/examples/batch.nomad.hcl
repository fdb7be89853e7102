job "report" {
  datacenters = ["*"]
  type        = "batch"

  group "crunch" {
    count = 20

    task "crunch" {
      driver = "exec"

      config {
        command = "/usr/bin/crunch"
      }

      resources {
        cpu    = 200 # MHz
        memory = 128 # MB
      }
    }
  }
}
