job "logs" {
  datacenters = ["*"]
  type        = "system"

  group "shipper" {
    task "ship" {
      driver = "exec"

      config {
        command = "/usr/bin/ship-logs"
      }

      resources {
        cpu    = 50 # MHz
        memory = 64 # MB
      }
    }
  }
}
