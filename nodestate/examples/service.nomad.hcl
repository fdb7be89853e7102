job "web" {
  datacenters = ["*"]
  type        = "service"

  group "frontend" {
    count = 30

    # How a drain moves these allocations to other nodes.
    migrate {
      max_parallel     = 2
      health_check     = "task_states"
      min_healthy_time = "2s"
      healthy_deadline = "1m"
    }

    task "server" {
      driver = "exec"

      config {
        command = "/usr/bin/httpd"
      }

      resources {
        cpu    = 1000 # MHz
        memory = 256 # MB
      }
    }
  }
}
